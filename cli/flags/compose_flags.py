"""Accepts the flags of `docker compose` that ask for what Shoal does anyway."""

from collections.abc import Callable

import click

from cli.flags.option_groups import F, combine_options


def ignored_flags(*names: str) -> Callable[[F], F]:
    """Return a decorator that adds flags without an effect. The help leaves them out."""
    return combine_options(
        *(click.option(name, is_flag=True, expose_value=False, hidden=True) for name in names)
    )
