"""Does it notice and survive faults?"""
