"""Reads log options that are true or false.

This is a separate, small module, because every daemon loads it.
"""

from collections.abc import Mapping

from common.docker import value_syntax
from common.errors import Invalid


def parse_bool_option(options: Mapping[str, str], option: str) -> bool:
    """Return the value of a log option that is true or false. A missing option is false.

    Raises Invalid.
    """
    text = options.get(option, "")
    found = value_syntax.parse_bool(text or "false")
    if found is None:
        raise Invalid(f"log option {option} = {text!r} is not true or false")
    return found
