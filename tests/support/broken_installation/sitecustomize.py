"""Breaks the processes that gvm-stream starts with the command BROKEN_PROCESS, in the way that BROKEN_HOW names."""

import os
import signal
import sys

if os.environ["BROKEN_PROCESS"] in sys.orig_argv[3:4] and "GVM_STREAM_ATTEMPT" in os.environ:
    how = os.environ["BROKEN_HOW"]
    if how == "instruction":
        signal.raise_signal(signal.SIGILL)
    from gvm_stream.dependencies.unmatched import hide_unmatched

    hide_unmatched()
    if how == "attribute":
        from transformers import LlamaForCausalLM

        LlamaForCausalLM.forward = lambda self, position_ids=None, logits_to_keep=0, **_: self.removed_in_this_release
    elif how == "backward":
        import torch

        torch.autograd.backward = lambda *_, **__: torch.removed_in_this_release
