"""Accepts the flags of `docker compose` for what Shoal does anyway, or under another name."""

from collections.abc import Callable
from typing import Any

import click

from cli.flags.option_groups import F, combine_options


def ignored_flags(*names: str) -> Callable[[F], F]:
    """Return a decorator that adds flags without an effect. The help leaves them out."""
    return combine_options(
        *(click.option(name, is_flag=True, expose_value=False, hidden=True) for name in names)
    )


up_flags = combine_options(
    click.option("--remove-orphans", is_flag=True, hidden=True),
    click.option("--wait", is_flag=True, hidden=True),
    click.option("--wait-timeout", type=click.IntRange(0, 10**9), metavar="SECONDS", hidden=True),
    ignored_flags("--quiet-pull", "--quiet-build", "--no-color"),
)


def apply_up_flags(options: dict[str, Any]) -> None:
    """Replace the values of `up_flags` by those of the options of `stack deploy`."""
    if options.pop("remove_orphans") and options["prune"] is None and not options["services"]:
        options["prune"] = True  # the stack may remember --no-prune
    if options.pop("wait"):  # scripts write `up -d --wait`
        options["detach"] = False
    if (seconds := options.pop("wait_timeout")) is not None:
        options["timeout"] = seconds * 10**9  # durations are in nanoseconds
