"""Flags for how an update or a rollback replaces a service's tasks."""

import click

from cli.flags.flag_types import DURATION
from cli.flags.service.flag_builders import Flag, FlagGroup, field_flag


def _flags(kind: str, config: str) -> tuple[Flag, ...]:
    return (
        field_flag(f"--{kind}-parallelism", path=(config, "Parallelism"), type=int,
                help="Number of tasks to replace at the same time (default: 1; 0: all)."),
        field_flag(f"--{kind}-delay", path=(config, "Delay"), type=DURATION,
                help="Wait this long before replacing the next tasks (default: 0s)."),
        field_flag(f"--{kind}-order", path=(config, "Order"),
                type=click.Choice(["stop-first", "start-first"]),
                help="Whether to stop the old task or to start the new one first "
                     "(default: stop-first; with a route, usually start-first)."),
        field_flag(f"--{kind}-monitor", path=(config, "Monitor"), type=DURATION,
                help="Count a task as failed if it ends within this time after its start "
                     "(default: 5s)."),
        field_flag(f"--{kind}-max-failure-ratio", path=(config, "MaxFailureRatio"), type=float,
                help="Share of tasks, from 0 to 1, that may fail before the failure action "
                     "starts (default: 0)."),
        field_flag(f"--{kind}-failure-action", path=(config, "FailureAction"),
                type=click.Choice(["pause", "continue", "rollback"]),
                help="What to do if too many new tasks fail (default: pause)."),
    )  # fmt: skip


UPDATES = FlagGroup("Updates", _flags("update", "UpdateConfig"))
ROLLBACKS = FlagGroup("Rollbacks", _flags("rollback", "RollbackConfig"))
