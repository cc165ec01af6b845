"""Names the templates that the allocator finds in prompts, so that evaluations and the report know them too."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence

import numpy as np

from gvm_stream.allocator.estimates.features import spelled
from gvm_stream.allocator.estimates.templates import MIN_PROMPTS, Templates, shared_length
from gvm_stream.tasks.data.features import BEGINNING, ENDING
from gvm_stream.tasks.data.prompts import Prompt

SHOWN_TOKENS = 64
SHOWN_CHARACTERS = 40
NO_TEMPLATE = "(other)"


def template_labels(prompts: Sequence[Prompt], decode: Callable[[list[int]], str]) -> dict[str, list[str | None]]:
    """Return the name of the beginning and of the ending of each prompt, where these differ between prompts."""
    spellings, found = spelled([np.frombuffer(prompt.tokens, "<i4").clip(-1) for prompt in prompts]), {}
    for category, direction in ((BEGINNING, 1), (ENDING, -1)):
        templates = list(Templates().add(range(len(prompts)), [one[::direction] for one in spellings]).values())
        frequent = [template for template, count in Counter(templates).most_common() if count >= MIN_PROMPTS]
        if len(frequent) > 1:
            names = _names(frequent, dict(zip(templates, prompts, strict=True)), direction, decode)
            found[category] = [names.get(template) for template in templates]
    return found


def _names(
    templates: list[str], examples: dict[str, Prompt], direction: int, decode: Callable[[list[int]], str]
) -> dict[str, str]:
    """Name each template by its first words after those that all have."""
    common, seen, names = shared_length(min(templates), max(templates)), Counter[str](), {}
    for template in templates:
        own = np.frombuffer(examples[template].tokens, "<i4")[::direction][common : len(template)][:SHOWN_TOKENS]
        words = " ".join(decode(own[own >= 0][::direction].tolist()).split())
        name = words[::direction][:SHOWN_CHARACTERS][::direction].strip() or NO_TEMPLATE
        seen[name] += 1
        names[template] = name if seen[name] == 1 else f"{name} ({seen[name]})"
    return names
