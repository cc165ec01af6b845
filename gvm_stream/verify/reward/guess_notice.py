"""Tells from the settings alone, before any reward is computed, that success may have to be guessed."""

from __future__ import annotations

from gvm_stream.common.reward_signal import SUCCESS_REWARD, deciding_parts
from gvm_stream.config.verifier import ANSWER_KINDS, VerifierSection, functions_of
from gvm_stream.verify.reward.history import warns_of_guess


def guess_notice(settings: VerifierSection) -> str:
    """Return a sentence without its full stop; empty if the settings or a built-in verifier define success."""
    functions = functions_of(settings)
    is_defined = settings.success or settings.success_threshold != "auto" or ANSWER_KINDS & settings.weights.keys()
    if is_defined or not functions or not warns_of_guess(settings):
        return ""
    guess = f"success is guessed, and at least {SUCCESS_REWARD:g} counts as one"
    deciding = deciding_parts(functions, functions)
    if len(deciding) > 1:
        return f"any of {', '.join(deciding)} may mean success, so {guess}: name the part in verifier.success"
    return f"if {next(iter(deciding), 'the reward')} gives graded values, {guess}: set verifier.success_threshold then"
