"""The description of a configuration key, which is the docstring below it."""

import inspect
import re


def description_of(section: type, key: str) -> str:
    (docstring,) = re.findall(rf'^    {key}:.*?"""(.*?)"""', inspect.getsource(section), re.DOTALL | re.MULTILINE)
    return " ".join(docstring.split())
