"""Types for the components of a manager.

To save memory, workers import this module instead of the components.
"""

import random
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Protocol

import msgspec

from common.clock import Clock
from common.ids import IdGenerator
from manager.raft.node import RaftNode
from manager.store.store import Store

if TYPE_CHECKING:
    from manager.alerts.notifier import Notifier
    from manager.api.api import Api
    from manager.backups.plans import BackupPlans
    from manager.backups.restore.coordinator import RestoreCoordinator
    from manager.backups.runner import BackupRunner
    from manager.control.loop import Loop
    from manager.dispatcher.dispatcher import Dispatcher
    from manager.history.shortages import ShortageRecorder
    from manager.verdicts.port_checks import PortChecks
    from manager.verdicts.route_checks import RouteChecks
    from manager.volume_operations.reverts import VolumeReverts
    from manager.volume_operations.volume_moves import VolumeMoves


class Runnable(Protocol):
    async def run(self) -> None: ...


class LeaderComponents(msgspec.Struct, frozen=True):
    """The components of a manager that run only while it leads.

    Each time that the manager becomes the leader, it creates them again. `volume_moves`, `ports`,
    `shortages` and `backups` are also among `others`. The API uses the fields from `volume_moves`
    on.
    """

    dispatcher: "Dispatcher"
    loops: Sequence["Loop"]
    others: Sequence[Runnable]
    volume_moves: "VolumeMoves"
    restores: "RestoreCoordinator"
    returns: "VolumeReverts"
    notifier: "Notifier"  # its `run` needs the manager's history
    routes: "RouteChecks"  # its monitor needs the manager's connections to nodes
    ports: "PortChecks"
    shortages: "ShortageRecorder"
    backups: "BackupRunner"
    plans: "BackupPlans"


class Components(Protocol):
    """The components of a manager that always exist, even while it does not lead."""

    @property
    def api(self) -> "Api": ...
    def create_leader_components(self) -> LeaderComponents: ...


MakeComponents = Callable[[Store, RaftNode, Clock, IdGenerator, random.Random], Components]
