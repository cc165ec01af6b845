"""What memory and bandwidth does it need?"""
