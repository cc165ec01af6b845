import sys

from benchmarks.aliases import AliasFinder
from gvm_stream.dependencies.unmatched import hide_unmatched

hide_unmatched()  # before anything imports transformers
sys.meta_path.insert(0, AliasFinder())  # first, since a checkout may still have a moved folder's __pycache__
