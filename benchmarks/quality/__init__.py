"""Does it learn, and are its gradients right?"""
