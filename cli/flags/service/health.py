"""Flags for health checks, and for restarts of ended tasks."""

import click

from cli.flags import flag_types
from cli.flags.flag_types import DURATION
from cli.flags.service.flag_builders import (
    CONTAINER,
    Flag,
    FlagGroup,
    Flags,
    Spec,
    create_and_update_flag,
    field_flag,
    field_setter,
)

_CHECK = (*CONTAINER, "Healthcheck")
_RESTART = ("TaskTemplate", "RestartPolicy")


def _switch(spec: Spec, flags: Flags) -> None:
    if flag_types.is_healthcheck_disabled(flags):
        field_setter(*_CHECK)(spec, {"Test": ["NONE"]})
    elif any(name.startswith("health_") for name in flags):
        # As in Docker, any setting of a disabled check brings back the image's check.
        check = spec["TaskTemplate"].get("ContainerSpec", {}).get("Healthcheck") or {}
        if check.get("Test") == ["NONE"]:
            del check["Test"]


def _no_healthcheck() -> Flag:
    flag = create_and_update_flag("--no-healthcheck", is_flag=True,
                help="Run no health checks, even if the image defines one.")  # fmt: skip
    return flag._replace(write=_switch)


HEALTH = FlagGroup(
    "Health checks",
    (
        _no_healthcheck(),
        field_flag("--health-cmd", path=(*_CHECK, "Test"),
                through=lambda text: ["CMD-SHELL", text] if text else [],
                help="Shell command that succeeds if the container is healthy (default: the "
                     "image's)."),
        field_flag("--health-interval", path=(*_CHECK, "Interval"), type=DURATION,
                help="Time between two checks (default: 30s)."),
        field_flag("--health-timeout", path=(*_CHECK, "Timeout"), type=DURATION,
                help="A check that takes longer counts as failed (default: 30s)."),
        field_flag("--health-retries", path=(*_CHECK, "Retries"), type=int,
                help="Replace a task after this number of failed checks in a row (default: 3)."),
        field_flag("--health-start-period", path=(*_CHECK, "StartPeriod"), type=DURATION,
                help="Ignore failed checks for this long after the start (default: 0s)."),
        field_flag("--health-start-interval", path=(*_CHECK, "StartInterval"), type=DURATION,
                help="Time between two checks during the start period (default: 5s)."),
    ),
)  # fmt: skip

RESTARTS = FlagGroup(
    "Restarts",
    (
        field_flag("--restart-condition", path=(*_RESTART, "Condition"),
                type=click.Choice(["none", "on-failure", "any"]),
                help="Which ended tasks to replace: none, failed ones, or any (default: any)."),
        field_flag("--restart-delay", path=(*_RESTART, "Delay"), type=DURATION,
                help="Wait this long before replacing an ended task (default: 5s)."),
        field_flag("--restart-max-attempts", path=(*_RESTART, "MaxAttempts"), type=int,
                help="Give up after this number of restarts (default: no limit; 2 for a "
                     "scheduled job)."),
        field_flag("--restart-window", path=(*_RESTART, "Window"), type=DURATION,
                help="Count only restarts within this time for --restart-max-attempts "
                     "(default: 0s, all)."),
    ),
)  # fmt: skip
