"""A reward that differs wherever responses do."""

import zlib


def checksum(response: str) -> float:
    return zlib.crc32(response.encode()) / 2**32
