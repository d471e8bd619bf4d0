"""What both clusters say about a move, and the labels in which a move leaves its state.

A service is *stopped* in a cluster if a move has told it to have no tasks there. Its tasks may
still be ending. Docker's services are only ever stopped, never removed.
"""

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from cli.client.errors import CliError

Json = dict[str, Any]

# These labels do not begin with "shoal.", as the daemon does not read them.
STOPPED = "shoal-migrate.stopped"  # on a stopped service of either cluster
RECORD = "shoal-migrate.record"  # on a service: how it ran in Docker
SOURCE = "shoal-migrate.source"  # on other objects of Shoal: what they were made from
HELPER = "shoal-migrate.helper"  # on services and containers that a move needs for itself

_ON_NODE = ("assigned", "accepted", "preparing", "ready", "starting", "running")


class TaskLocation(NamedTuple):
    """Where a task ran. `slot` is 0 in a global service."""

    slot: int
    node: str  # hostname, which is the same in both clusters


class OriginalPlacement(NamedTuple):
    """How a service ran in Docker. Docker forgets it when the service is stopped."""

    places: tuple[TaskLocation, ...]

    @property
    def nodes(self) -> list[str]:
        return sorted({place.node for place in self.places})

    def to_label(self) -> str:
        return json.dumps(self.places, separators=(",", ":"))


def read_original_placement(spec: Json) -> OriginalPlacement | None:
    """Return the record in the labels of a service. Raises CliError if somebody has changed it."""
    text = spec_labels(spec).get(RECORD)
    if text is None:
        return None
    try:
        return OriginalPlacement(
            tuple(TaskLocation(int(slot), str(node)) for slot, node in json.loads(text))
        )
    except (ValueError, TypeError):
        raise CliError(
            f"{spec['Name']}: label {RECORD} = {text[:80]!r} is damaged: write the slot and node "
            'of each task, as in [[1,"m1"]]'
        ) from None


def spec_labels(spec: Json) -> dict[str, str]:
    return spec.get("Labels") or {}


@dataclass(frozen=True)
class Task:
    """A task of either cluster, or a container of a compose project."""

    service: str  # name; "" if the service was removed
    slot: int
    node: str
    state: str
    is_wanted: bool = True
    is_reachable: bool = True  # False: its node is down, so `state` may be out of date
    error: str = ""
    files: frozenset[str] = frozenset()  # volumes and directories that it may write to
    container: str = ""  # id

    @property
    def may_run(self) -> bool:
        return self.state in _ON_NODE


@dataclass(frozen=True)
class DockerService:
    """A service in Docker, or the containers of one service of a compose project."""

    name: str
    stack: str
    spec: Json  # for Shoal: with its replicas, and with names instead of Docker's ids
    # None: it runs. A record without `is_stopped` means that stopping or starting was cut off.
    record: OriginalPlacement | None = None
    is_stopped: bool = False
    service: Json | None = None  # as Docker's API shows it
    containers: tuple[Json, ...] = ()
    mismatches: tuple[str, ...] = ()  # between `spec` and the containers


@dataclass(frozen=True)
class ShoalService:
    """A service in Shoal."""

    id: str
    version: int
    spec: Json

    @property
    def is_stopped(self) -> bool:
        # A user may have scaled it up, which leaves the label.
        replicas = (self.spec["Mode"].get("Replicated") or {}).get("Replicas", 0)
        return STOPPED in spec_labels(self.spec) and not replicas


@dataclass(frozen=True)
class StackObject:
    """A network, config or secret. `source` is its id in Docker, or "" if it is from a file."""

    kind: str
    name: str
    spec: Json
    source: str = ""


@dataclass(frozen=True)
class Node:
    id: str
    is_ready: bool
    labels: dict[str, str]
    availability: str = "active"


@dataclass(frozen=True)
class ClusterInventory:
    nodes: Mapping[str, Node]  # by hostname
    tasks: tuple[Task, ...]  # oldest first

    def service_tasks(self, service: str) -> list[Task]:
        return [task for task in self.tasks if task.service == service]


@dataclass(frozen=True)
class MigrationState:
    """The state of both clusters. Services are by name, parts by kind and name."""

    docker: ClusterInventory
    shoal: ClusterInventory
    old: Mapping[str, DockerService]
    new: Mapping[str, ShoalService]
    old_parts: Mapping[tuple[str, str], StackObject] = field(default_factory=dict)
    new_parts: Mapping[tuple[str, str], StackObject] = field(default_factory=dict)
    homes: Mapping[tuple[str, str], str] = field(default_factory=dict)  # service, volume -> node
    # By stack: what was wrong, or worth a note, when its compose files were read
    problems: Mapping[str, list[str]] = field(default_factory=dict)
    notes: Mapping[str, list[str]] = field(default_factory=dict)
    is_on_worker: bool = False  # of Docker's swarm, whose stacks are then missing

    @property
    def stacks(self) -> list[str]:
        return sorted({old.stack for old in self.old.values()} | self.problems.keys())

    def services_in_stacks(self, stacks: Iterable[str]) -> list[DockerService]:
        """Return Docker's services of these stacks, by name."""
        wanted = set(stacks)
        return [old for _, old in sorted(self.old.items()) if old.stack in wanted]
