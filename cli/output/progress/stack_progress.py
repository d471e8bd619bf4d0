"""Waits until several services match their specs, and shows their progress."""

from __future__ import annotations

import shutil
import sys
import time
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

import click

from cli.daemon.client import Client
from cli.daemon.errors import ApiError, CliError
from cli.output.format import listed
from cli.output.progress.manager_wait import ManagerWait
from cli.output.progress.service_progress import (
    HINT,
    POLL_S,
    Progress,
    Watch,
    explained,
    image_checks,
    interruptible,
)
from cli.output.safe_terminal import draw, printable
from common.patience import Activity

if TYPE_CHECKING:
    from cli.daemon.answers import Node, Service, Task

# Maximum number of ids in a request's filter. For a larger stack, all services are requested.
_NAMED_MAX = 100
_NAMES_MAX = 3  # maximum number of services that an error names
_PER_POLL = 50  # for each such number of services, the pause between requests grows by POLL_S


class DeployTimeout(CliError):
    """Services are not ready within the time limit."""


def wait_deployed(
    client: Client,
    services: Mapping[str, str],
    *,
    timeout_s: float | None,
    quiet: bool,
    clock: Callable[[], float] = time.monotonic,
    pause: Callable[[float], None] = time.sleep,
) -> dict[str, Progress]:
    """Wait until all services are ready, and return their progress by name.

    `services` maps ids to names. If one service fails, the wait ends, because other services may
    depend on the failed one. Raises DeployTimeout after `timeout_s` seconds, or another CliError.
    The cluster continues the deployment even then.
    """
    has_check = image_checks(client)
    watches = {id: Watch(clock=clock, has_check=has_check) for id in services}
    shown = Display(quiet=quiet)
    found: dict[str, Progress] = {}
    deadline = None if timeout_s is None else clock() + timeout_s
    managers = ManagerWait(clock)
    with interruptible("services"):
        while services:
            found = _progress(client, services, watches, found, managers)
            if any(watch.is_troubled for watch in watches.values()):
                shown.hint()
            shown.show(found)
            if found and (any(one.failure for one in found.values()) or not _left(found)):
                break
            if deadline is not None and clock() >= deadline:
                states = [f"{name} ({found[name].text})" for name in _left(found)]
                raise DeployTimeout(
                    f"not done after {timeout_s:g} s: {named(states or list(services.values()))}; "
                    "the deployment continues; to see what is in the way, run: shoal why"
                )
            pause(POLL_S * (1 + len(services) // _PER_POLL))
    failed = [(id, name, why) for id, name in services.items() if (why := found[name].failure)]
    for id, name, why in failed[:_NAMES_MAX]:
        found[name] = found[name]._replace(failure=explained(client, id, why))
    return found


def _progress(
    client: Client,
    services: Mapping[str, str],
    watches: Mapping[str, Watch],
    before: dict[str, Progress],
    managers: ManagerWait,
) -> dict[str, Progress]:
    """Return the progress of each service, or `before` if no manager can answer now.

    Raises CliError if a service was removed, or if no manager has answered for a long time.
    """
    try:
        states = _states(client, list(services))
    except ApiError as error:
        managers.check(error)
        return before
    managers.answered()
    found = {}
    left = {*_left(before)}
    around = max(
        (watches[id].setbacks.activity for id, name in services.items() if name in left),
        default=Activity.TRYING,
    )
    # Services that have converged are followed, too: they may crash while others are starting.
    for id, name in services.items():
        if id not in states:
            raise CliError(f"service {name} was removed before all its tasks ran")
        found[name] = watches[id].progress(*states[id], around)
    return found


def _left(found: Mapping[str, Progress]) -> list[str]:
    return [name for name, one in found.items() if not one.over]


def check(found: Mapping[str, Progress]) -> None:
    """Raise CliError if a service failed."""
    failed = [f"{name}: {one.failure}" for name, one in found.items() if one.failure]
    if not failed:
        return
    others = len(failed) - _NAMES_MAX
    more = f"; {others} more failed" if others > 0 else ""
    more += f"; still under way: {named(_left(found))}" if _left(found) else ""
    *first, last = failed[:_NAMES_MAX]
    reason, newline, details = last.partition("\n")
    raise CliError("\nError: ".join([*first, reason + more + newline + details]))


def named(names: list[str]) -> str:
    """Return a text with the first of `names`, and the number of the remaining names."""
    return listed(names, _NAMES_MAX)


def _states(client: Client, ids: list[str]) -> dict[str, tuple[Service, list[Task], list[Node]]]:
    """Return each service with its tasks and all nodes, for `Watch.progress`."""
    few = len(ids) <= _NAMED_MAX
    services = client.get("/services", filters={"id": ids} if few else None, status=True)
    wanted = {"service": ids} if few else {}
    tasks = client.get("/tasks", filters=wanted | {"_up-to-date": ["true"]})
    nodes = client.get("/nodes")
    by_service: dict[str, list[Task]] = {}
    for task in tasks:
        by_service.setdefault(task.get("ServiceID", ""), []).append(task)
    return {item["ID"]: (item, by_service.get(item["ID"], []), nodes) for item in services}


class Display:
    """Prints one line for each service.

    On a terminal, the lines are rewritten, and some are left out if there are too many. In a pipe,
    each change is a new line.
    """

    def __init__(self, *, quiet: bool) -> None:
        self._quiet = quiet
        self._live = sys.stdout.isatty()
        self._has_hinted = False
        self._last: dict[str, str] = {}
        self._height = 0  # number of lines on the terminal that can be rewritten

    def hint(self) -> None:
        """Say once what Ctrl-C does."""
        if self._quiet or self._has_hinted:
            return
        self._has_hinted = True
        if self._height:
            draw(f"\033[{self._height}A\r\033[J", nl=False)
            self._height, self._last = 0, {}
        click.echo(HINT.format("services"), err=True)

    def show(self, found: Mapping[str, Progress]) -> None:
        texts = {name: str(one.failure or one.text) for name, one in found.items()}
        if self._quiet or texts == self._last:
            return
        changed = {name: text for name, text in texts.items() if self._last.get(name) != text}
        self._last = texts
        if not self._live:
            for name, text in changed.items():
                click.echo(f"{name}: {text}")
            return
        width, height = shutil.get_terminal_size()
        # If there are more services than lines, leave out finished services first.
        order = sorted(texts, key=lambda name: not found[name].over)
        lines = [f"{name}: {texts[name]}"[: width - 1] for name in order][-(height - 2) :]
        up = f"\033[{self._height}A" if self._height else ""
        draw(up + "".join(f"\r\033[K{printable(line)}\n" for line in lines) + "\033[J", nl=False)
        self._height = len(lines)
