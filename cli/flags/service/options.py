"""Lists the flags of `service create` and `service update` by subject."""

from collections.abc import Callable
from typing import Any, TypeVar

from cli.flags.option_groups import option_group
from cli.flags.service.container import GENERAL, PROCESS
from cli.flags.service.flag_builders import Flags, Spec
from cli.flags.service.health import HEALTH, RESTARTS
from cli.flags.service.network import NETWORK
from cli.flags.service.placement import NODES
from cli.flags.service.resources import TASK_RESOURCES
from cli.flags.service.rollout import ROLLBACKS, UPDATES
from cli.flags.service.scaling import SCALING
from cli.flags.service.storage import FILES

F = TypeVar("F", bound=Callable[..., Any])

GROUPS = (
    GENERAL,
    SCALING,
    NETWORK,
    FILES,
    PROCESS,
    TASK_RESOURCES,
    NODES,
    HEALTH,
    RESTARTS,
    UPDATES,
    ROLLBACKS,
)


def add_create_flags(command: F) -> F:
    """Add the flags of `service create`."""
    for heading, flags in reversed(GROUPS):
        options = [option for flag in flags for option in flag.create]
        command = option_group(heading, *options)(command)
    return command


def add_update_flags(command: F) -> F:
    """Add the flags of `service update`."""
    for heading, flags in reversed(GROUPS):
        options = [option for flag in flags for option in flag.update]
        command = option_group(heading, *options)(command)
    return command


def apply_flags(spec: Spec, flags: Flags) -> None:
    """Write the values of `flags` into `spec`.

    The callers handle some flags themselves, such as --publish.
    """
    for group in GROUPS:
        for flag in group.flags:
            flag.write(spec, flags)
