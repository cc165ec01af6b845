"""The images that are read: their formats, and their greatest size and number."""

FORMATS = ("JPEG", "PNG", "WEBP", "GIF", "BMP", "TIFF")
"""Pillow knows many more, with decoders that are rarely used or that start other programs."""
MAX_PIXELS = 80_000_000
MAX_SIDE = 65_535
MAX_BYTES = 64 << 20
MAX_IMAGES = 64
"""Maximum number of images in a row."""

TOO_MANY_PIXELS = f"is too large: an image may have up to {MAX_PIXELS:,} pixels, and {MAX_SIDE:,} on a side"
TOO_MANY_BYTES = f"is too large: an image file may have up to {MAX_BYTES >> 20} MiB"
