"""Puts many conversations through a chat template at once."""

from __future__ import annotations

import re
import uuid
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

END = uuid.uuid4().hex
"""Text after each conversation, which no row holds."""
LAST_LINE_BREAK = re.compile(r"(?:\r\n|\r|\n)\Z")
"""Jinja drops it from a template."""


def render_all(tokenizer: PreTrainedTokenizerBase, chats: list[Any], variables: Mapping[str, Any]) -> list[str]:
    """Return the text of each conversation, with the beginning of the answer.

    The template becomes the body of a loop, whose rounds share no variables in Jinja. Given a list of conversations,
    transformers would start the template anew for each, which takes twice as long as running a usual one.
    """
    template = tokenizer.get_chat_template(variables.get("chat_template"), variables.get("tools"))
    loop = f"{{% for messages in all_conversations %}}\n{LAST_LINE_BREAK.sub('', template)}{END}{{% endfor %}}"
    given = {**variables, "chat_template": loop, "all_conversations": chats}
    return str(tokenizer.apply_chat_template(chats[0], add_generation_prompt=True, tokenize=False, **given)).split(END)[
        :-1
    ]
