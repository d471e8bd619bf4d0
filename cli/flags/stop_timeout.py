"""Accepts Compose's --timeout, although each service stops with its own grace period."""

from collections.abc import Iterable, Mapping
from typing import Any

import click

from cli.client.errors import CliError

_DEFAULT_GRACE_S = 10

timeout_option = click.option(
    "-t", "--timeout", type=click.IntRange(0), default=0, metavar="SECONDS", hidden=True
)


def check_grace_periods(specs: Iterable[Mapping[str, Any]], seconds: int, refusal: str) -> None:
    """Raise CliError if a service would be killed before `seconds` are over."""
    for spec in specs:
        grace = spec["TaskTemplate"].get("ContainerSpec", {}).get("StopGracePeriod")
        grace_s = _DEFAULT_GRACE_S if grace is None else grace / 10**9
        if grace_s < seconds:
            raise CliError(
                f"{refusal}: {spec['Name']} has only {grace_s:g} s to stop; deploy it "
                f"with `stop_grace_period: {seconds}s`, or leave out --timeout"
            )
