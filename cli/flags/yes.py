"""Defines --yes, which each command has that can ask for confirmation."""

from collections.abc import Callable
from typing import Any

import click

_KEY = "shoal.yes"


def yes_option(help: str = "Do not ask for confirmation.") -> Callable[[Any], Any]:
    """Return the option --yes. Prompts read it with `is_yes_given`, not as a parameter."""
    return click.option(
        "-y", "--yes", is_flag=True, expose_value=False, callback=_remember, help=help
    )


def is_yes_given() -> bool:
    """Whether the running command has got the option of `yes_option`."""
    ctx = click.get_current_context(silent=True)
    return ctx is not None and bool(ctx.meta.get(_KEY))


def _remember(ctx: click.Context, _: click.Parameter, value: bool) -> None:
    ctx.meta[_KEY] = value
