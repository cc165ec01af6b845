"""Published policies, and our own beside `adaptive`, which is in `allocator/rule.py`."""
