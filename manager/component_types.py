"""Types for the components of a manager.

To save memory, workers import this module instead of the components.
"""

import random
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import msgspec

from common.clock import Clock
from common.ids import Ids
from manager.raft.node import RaftNode
from manager.store.store import Store


class Term(msgspec.Struct, frozen=True):
    """The components of a manager that run only while it leads.

    Each time that the manager becomes the leader, it creates them again. Each object in `others`
    has a method `run`. `volume_moves` and `backups` are among them. The API uses the fields from
    `volume_moves` on.
    """

    dispatcher: Any
    loops: Sequence[Any]
    others: Sequence[Any] = ()
    volume_moves: Any = None
    restores: Any = None
    returns: Any = None
    notifier: Any = None  # its `run` needs the manager's history
    routes: Any = None  # its `count_requests` needs the manager's connections to nodes
    backups: Any = None
    plans: Any = None


class Parts(Protocol):
    """The components of a manager that always exist, even while it does not lead."""

    @property
    def api(self) -> Any: ...
    def term(self) -> Term: ...


MakeComponents = Callable[[Store, RaftNode, Clock, Ids, random.Random], Parts]
