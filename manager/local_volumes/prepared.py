"""A change of volumes with its services and nodes, and the words in which users hear of it."""

from collections.abc import AsyncGenerator, Callable

import msgspec

from common.model.base import Model
from common.model.node import Node
from common.model.service import Service
from common.verdict import State
from manager.local_volumes.changes import Change
from manager.queries.nodes import name_of
from manager.specs.local_volumes import slot_with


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
    verdict: State = State.FAILED  # what `error` means; WAITING: ask the next leader
    is_done: bool = False


class Prepared(msgspec.Struct, frozen=True, kw_only=True):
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

    @property
    def users(self) -> list[Service]:
        """Return the services that use the volumes."""
        return [service for service in self.services if service.id != self.change.id]

    @property
    def title(self) -> str:
        """Return a text such as "move of volume data to m3"."""
        change = self.change
        way = "on" if change.source == change.destination else "to"
        volumes = f"volume{'s' if len(change.names) > 1 else ''} {', '.join(change.names)}"
        return f"{change.noun} of {volumes} {way} {name_of(self.destination)}"

    @property
    def stopped(self) -> str:
        """Return what stops for the change, such as "service db" or "replica db.2"."""
        names, change = [service.spec.name for service in self.users], self.change
        if change.is_of_one_slot:
            slots = ((user, slot_with(user, name)) for user in self.users for name in change.names)
            names = list(dict.fromkeys(f"{user.spec.name}.{slot}" for user, slot in slots if slot))
        kind = "replica" if change.is_of_one_slot else "service"
        return f"{kind}{'s' if len(names) > 1 else ''} {', '.join(names)}"

    def with_names(self, text: str) -> str:
        """Return `text` with the names of the two nodes in place of their ids."""
        for node in (self.source, self.destination):
            text = text.replace(node.id, name_of(node))
        return text
