"""Saves tests the start of a process."""

from collections.abc import Callable
from typing import Any


async def run_inline(function: Callable[..., Any], *args: Any) -> Any:
    """Stand in for `run_in_process`: call `function` in this process."""
    return function(*args)
