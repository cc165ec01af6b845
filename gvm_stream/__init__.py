import sys

from gvm_stream.compat.finder import OldNames

sys.meta_path.insert(0, OldNames())
