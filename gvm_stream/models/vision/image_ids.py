"""Image ids: the negative token ids by which a prompt refers to its images.

Where the model's processor writes its image token, a prompt has the id of the image, which is a hash of the content.
So whatever stores, sends or counts token ids also works for images, and prefixes are equal only if their images are.
"""

from __future__ import annotations

from hashlib import blake2b

import numpy as np

from gvm_stream.sample import Int32

PROBE = -1
"""Id of the built-in image of self-test and canary."""


def possible_ids(content: bytes) -> list[int]:
    """Return the 16 ids that a file can have. A store gives it the first that no other file has."""
    return [PROBE - 1 - int(word) % (2**31 - 2) for word in np.frombuffer(blake2b(content).digest(), "<u4")]


def image_ids(tokens: Int32 | bytes) -> list[int]:
    """Return the ids of the distinct images of a prompt, in order."""
    ids = np.frombuffer(tokens, "<i4") if isinstance(tokens, bytes) else tokens
    return list(dict.fromkeys(ids[ids < 0].tolist()))
