"""Checksums of rewards and data, by which a resumed run notices that they have changed."""
