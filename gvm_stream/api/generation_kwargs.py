"""Translates TRL's `generation_kwargs`, which have the names of transformers or of vLLM."""

from __future__ import annotations

from collections.abc import Mapping

from gvm_stream.api.findings import Findings, shown

STOPS, INCLUDE = ("stop", "stop_strings"), "include_stop_str_in_output"


def stop_keys(kwargs: Mapping[str, object], findings: Findings) -> dict[str, object]:
    """Return the keys for the stop strings, and refuse all other entries. Rewards see the stop string by default, since
    TRL decodes the sampled tokens for them."""
    given = {name: value for name, value in kwargs.items() if value is not None}
    # transformers needs a tokenizer beside stop_strings.
    if others := {name: value for name, value in given.items() if name not in (*STOPS, INCLUDE, "tokenizer")}:
        findings.refuse(
            f"generation_kwargs = {shown(others)} is not supported: expected only {', '.join(STOPS)} or {INCLUDE}; "
            "temperature, top_p, top_k, min_p and max_completion_length are fields of their own"
        )
    values = [given.get(name, ()) for name in STOPS]
    stops = [stop for value in values for stop in (value if isinstance(value, list | tuple) else [value])]
    keys: dict[str, object] = {"sampling.stop": stops} if stops else {}
    return keys | ({"sampling.include_stop": given.get(INCLUDE, True)} if stops or INCLUDE in given else {})
