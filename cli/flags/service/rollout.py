"""Flags for how an update or a rollback replaces a service's tasks."""

import click

from cli.flags.service.flag import Flag, Group, setting
from cli.flags.types import DURATION


def _flags(kind: str, config: str) -> tuple[Flag, ...]:
    return (
        setting(f"--{kind}-parallelism", path=(config, "Parallelism"), type=int,
                help="Number of tasks to replace at the same time (default: 1; 0: all)."),
        setting(f"--{kind}-delay", path=(config, "Delay"), type=DURATION,
                help="Wait this long before replacing the next tasks (default: 0s)."),
        setting(f"--{kind}-order", path=(config, "Order"),
                type=click.Choice(["stop-first", "start-first"]),
                help="Whether to stop the old task or to start the new one first "
                     "(default: stop-first; with a route, usually start-first)."),
        setting(f"--{kind}-monitor", path=(config, "Monitor"), type=DURATION,
                help="Count a task as failed if it ends within this time after its start "
                     "(default: 5s)."),
        setting(f"--{kind}-max-failure-ratio", path=(config, "MaxFailureRatio"), type=float,
                help="Share of tasks, from 0 to 1, that may fail before the failure action "
                     "starts (default: 0)."),
        setting(f"--{kind}-failure-action", path=(config, "FailureAction"),
                type=click.Choice(["pause", "continue", "rollback"]),
                help="What to do if too many new tasks fail (default: pause)."),
    )  # fmt: skip


UPDATES = Group("Updates", _flags("update", "UpdateConfig"))
ROLLBACKS = Group("Rollbacks", _flags("rollback", "RollbackConfig"))
