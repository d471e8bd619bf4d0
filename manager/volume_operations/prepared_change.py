"""A change of volumes with its services and nodes, and the words in which users hear of it."""

import datetime as dt
from collections.abc import AsyncGenerator, Callable

import msgspec

from common.model.base import Model
from common.model.node import Node
from common.model.service import Service
from common.readiness_verdict import VerdictState
from manager.queries.nodes import hostname_or_id
from manager.specs.local_volumes import first_slot_mounting
from manager.volume_operations.change_types import Change


class Progress(Model, frozen=True, kw_only=True):
    """A progress report to the client: a new step, or the number of copied bytes.

    The first report has `id`, and the last one `is_done` or `error`.
    """

    id: str = ""  # id of the change
    step: str = ""
    has_begun: bool = False  # True: the change is stored, and its services are told to stop
    copied: int = 0  # number of copied bytes
    total: int = 0  # number of bytes to copy
    error: str = ""
    verdict: VerdictState = VerdictState.FAILED  # what `error` means; WAITING: ask the next leader
    is_done: bool = False


class StopNeeded(Exception):
    """Ends the `work` of an online restore whose files are ready, but not plain. It says why."""


class PreparedChange(msgspec.Struct, frozen=True, kw_only=True):
    """A change that was checked and can start, or one that an earlier leader began."""

    change: Change
    # The services that use the volumes. If there is none, a hidden service that stores the change.
    services: tuple[Service, ...]
    source: Node
    destination: Node
    # Gets the files ready while the services are stopped. None: an earlier leader began it.
    work: Callable[[], AsyncGenerator[Progress, None]] | None = None
    command: str = ""  # the command that asks for it
    notes: tuple[str, ...] = ()  # for the user, if it succeeds
    backup_times: dict[str, dt.datetime] = {}  # of a restore from the repository, by volume
    # The volumes of replicated members that a restore cannot replace, and that nobody may use again
    given_up: tuple[str, ...] = ()
    # The other volumes that a restore leaves on a lost node, each with whether it needs no backup.
    # Its services start with empty ones.
    emptied: dict[str, bool] = {}
    stop_reason: str = ""  # why the restore of a path is not online
    room: int = 0  # bytes that a restore needs
    leaves_silent_home: bool = False  # such a restore fails if its source returns in time

    @property
    def affected_services(self) -> list[Service]:
        """Return the services that use the volumes."""
        return [service for service in self.services if service.id != self.change.id]

    @property
    def interrupted_services(self) -> list[Service]:
        """Return the services that stop for the change, and start again after it."""
        return [service for service in self.affected_services if service.stopped_at is None]

    @property
    def title(self) -> str:
        """Return a text such as "move of volume data to m3"."""
        change = self.change
        way = "on" if change.source == change.destination else "to"
        volumes = (
            f"volume{'s' if len(change.volume_names) > 1 else ''} {', '.join(change.volume_names)}"
        )
        return f"{change.noun} of {volumes} {way} {hostname_or_id(self.destination)}"

    @property
    def affected_services_text(self) -> str:
        """Return what stops for the change, such as "service db" or "replica db.2"."""
        names, change = [service.spec.name for service in self.interrupted_services], self.change
        if change.is_of_one_slot:
            slots = (
                (user, first_slot_mounting(user, name))
                for user in self.interrupted_services
                for name in change.volume_names
            )
            names = list(dict.fromkeys(f"{user.spec.name}.{slot}" for user, slot in slots if slot))
        kind = "replica" if change.is_of_one_slot else "service"
        return f"{kind}{'s' if len(names) > 1 else ''} {', '.join(names)}"

    @property
    def stop_announcement(self) -> str:
        """Return the line that comes before any task stops, or "" if none does."""
        if self.change.is_online or not self.interrupted_services:
            return ""
        reason = f", because {self.stop_reason}" if self.stop_reason else ""
        return f"stopping {self.affected_services_text}{reason}"

    def insert_node_names(self, text: str) -> str:
        """Return `text` with the names of the two nodes in place of their ids."""
        for node in (self.source, self.destination):
            text = text.replace(node.id, hostname_or_id(node))
        return text
