"""The fast paths that have no key. `learner/fast_paths/fallback.py` turns one off for its process if it fails on the
device."""

CHUNKED_LOGPROBS = "the chunked log-probs"
FUSED_LOGITS = "the fused kernels of the lm_head"
FUSED_ROUNDING = "the fused rounding of the weights"
PACKED_ATTENTION = "flash attention in prefix trees"
CPU_PRODUCTS = "the fast matrix products of the CPU"

turned_off: set[str] = set()
