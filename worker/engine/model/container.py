"""The engine's data about a container: its configuration and its state."""

import asyncio
import datetime as dt
from collections.abc import Callable
from typing import Literal

import msgspec

from common.model.base import ZERO_TIME
from common.model.container import ContainerConfig, HostConfig, NetworkingConfig
from worker.network.model import Attachment, HostPort, Sandbox

Status = Literal["created", "running", "paused", "restarting", "removing", "exited", "dead"]
_LIVE = ("running", "paused")
BUILD = "build"  # owner of containers that run a step of a build


class MountPoint(msgspec.Struct, frozen=True, kw_only=True):
    """A mount of a container.

    `source` is a path of the host, the id of an image, or "" for a tmpfs.
    """

    type: str  # bind, volume, image or tmpfs
    destination: str
    source: str = ""
    name: str = ""  # name of the volume
    driver: str = "local"  # driver of the volume
    read_only: bool = False
    anonymous: bool = False  # the volume is removed with the container, if requested
    propagation: str = ""
    recursive: bool = True
    subpath: str = ""  # mount only this path within the volume or image
    options: tuple[str, ...] = ()  # options of a tmpfs
    mode: str = ""  # OPTIONS in the request's SOURCE:TARGET:OPTIONS
    make_source: bool = False  # a start creates the directory `source` if it is missing


class TmpfsFile(msgspec.Struct, frozen=True):
    """A file of a container that is only in memory, such as a secret (`tmpfs_files.py`)."""

    destination: str
    uid: int = 0
    gid: int = 0
    mode: int = 0o444


class RecordCorruption(msgspec.Struct, frozen=True, kw_only=True):
    """Describes the damage of a container whose `container.json` cannot be read.

    `record_recovery.py` has created a new record, which may be wrong. So the container cannot be
    started with this record, and only a user can remove it.
    """

    error: str  # what happened and what to do; shown as State.Error
    volumes: tuple[str, ...] = ()  # volumes in the corrupt files, which the container may use
    may_use_any: bool = False  # it is unknown which volumes the container uses
    unread: bool = False  # the old record cannot be read now, but perhaps later, so it stays


class ContainerRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The configuration of a container (`container.json`).

    Only the name, limits, restart policy, networks, anonymous volumes and owner can change.
    """

    id: str
    name: str
    created_at: dt.datetime
    image_id: str
    config: ContainerConfig
    host_config: HostConfig
    networking: NetworkingConfig | None = None
    path: str
    args: tuple[str, ...]
    mounts: tuple[MountPoint, ...] = ()
    files: tuple[TmpfsFile, ...] = ()
    network_mode: str = "private"  # private, none, host or container:ID
    attachments: tuple[Attachment, ...] = ()
    detached: bool = False  # the container was disconnected from all its networks
    host_ports: tuple[HostPort, ...] = ()
    owner: str = ""  # id of the task that the container belongs to, or BUILD
    damage: RecordCorruption | None = None


class ContainerState(msgspec.Struct, kw_only=True):
    """The changing state of a container (`state.json`)."""

    status: Status = "created"
    pid: int = 0
    exit_code: int = 0
    oom_killed: bool = False
    error: str = ""
    started_at: dt.datetime = ZERO_TIME
    finished_at: dt.datetime = ZERO_TIME
    restart_count: int = 0
    manually_stopped: bool = False
    frozen_for_commit: bool = False  # paused by the engine for a commit, not by the user


class HealthCheckResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one health check."""

    start: dt.datetime
    end: dt.datetime
    exit_code: int
    output: str


def required_image_ids(record: ContainerRecord) -> set[str]:
    """Return the ids of the images that a container needs: its own, and mounted images."""
    return {record.image_id, *(p.source for p in record.mounts if p.type == "image")}


def mounted_volume_names(points: tuple[MountPoint, ...]) -> tuple[str, ...]:
    """Return the names of the volumes among these mounts."""
    return tuple(point.name for point in points if point.type == "volume")


def uses_volume(record: ContainerRecord, name: str) -> bool:
    """Whether a container uses the volume `name`.

    If this is uncertain for a corrupt container, the answer is True.
    """
    if any(point.name == name for point in record.mounts):
        return True
    damage = record.damage
    return damage is not None and (damage.may_use_any or name in damage.volumes)


Predicate = Callable[["Container"], bool]


class Container:
    """A container. Only the engine changes its state, on the event loop."""

    def __init__(self, record: ContainerRecord, state: ContainerState) -> None:
        self.record = record
        self.current = state
        self.sandbox: Sandbox | None = None
        self.adopted_cgroup = ""  # the cgroup in which an earlier daemon has started it
        # Whether its own memory limit caused the last kill, and not the node; None: unknown.
        self.killed_at_own_limit: bool | None = None
        self.health = ""  # "" (no health checks), starting, healthy or unhealthy
        self.failing_streak = 0
        self.probes: list[HealthCheckResult] = []
        self.exec_ids: list[str] = []
        self.exits = 0  # number of times that the container has ended since this daemon started
        self.backup_pauses = 0  # number of times that a backup has begun to freeze it
        self.restarted_by_user = False  # true during `docker restart`, from the stop to the start
        self.must_restart = False  # it runs without files that its predecessor has written
        self.has_served = False  # its task has been running and ready; not kept on disk
        self.removed = False
        self.lock = asyncio.Lock()  # held while the container is started, changed or removed
        self.saving = asyncio.Lock()
        self._waiters: list[tuple[Predicate, asyncio.Future[None]]] = []

    @property
    def id(self) -> str:
        return self.record.id

    @property
    def name(self) -> str:
        """The container's name, without a leading slash."""
        return self.record.name

    @property
    def config(self) -> ContainerConfig:
        return self.record.config

    @property
    def host_config(self) -> HostConfig:
        return self.record.host_config

    @property
    def image_id(self) -> str:
        return self.record.image_id

    @property
    def owner(self) -> str:
        return self.record.owner

    @property
    def task_id(self) -> str:
        """The id of the task that the container belongs to; "" for other containers."""
        return "" if self.owner == BUILD else self.owner

    @property
    def has_run(self) -> bool:
        return self.current.started_at != ZERO_TIME

    @property
    def is_corrupt(self) -> bool:
        return self.record.damage is not None

    @property
    def state(self) -> Status:
        """The container's status. A corrupt container that does not run is "dead", as in Docker."""
        at_rest = self.current.status in ("created", "exited")
        return "dead" if self.is_corrupt and at_rest else self.current.status

    @property
    def pid(self) -> int:
        """The pid of the container's first process, as the machine sees it; 0 if there is none."""
        return self.current.pid

    @property
    def exit_code(self) -> int:
        return self.current.exit_code

    @property
    def oom_killed(self) -> bool:
        return self.current.oom_killed

    @property
    def error(self) -> str:
        """Why the container ended, did not start, or is corrupt."""
        damage = self.record.damage
        return damage.error if damage is not None else self.current.error

    @property
    def started_at(self) -> dt.datetime:
        return self.current.started_at

    @property
    def finished_at(self) -> dt.datetime:
        return self.current.finished_at

    @property
    def bridge_address(self) -> str:
        """The container's address on the node's own bridge, or ""."""
        return self.sandbox.node_address if self.sandbox is not None else ""

    @property
    def has_process(self) -> bool:
        """Whether the container has a process."""
        return self.current.status in _LIVE

    def inspect_cache_key(self) -> tuple[object, ...]:
        """Return all data that `inspect` shows, to find out whether its output has changed."""
        state = msgspec.structs.replace(self.current)
        health = (self.health, self.failing_streak, tuple(self.probes))
        return self.record, state, self.sandbox, health, tuple(self.exec_ids)

    def wake_waiters(self) -> None:
        """Wake each caller of `wait_until` whose predicate is true now.

        Call this after a change.
        """
        waiting = []
        for predicate, future in self._waiters:
            if future.done():
                continue
            if predicate(self):
                future.set_result(None)
            else:
                waiting.append((predicate, future))
        self._waiters = waiting

    async def wait_until(self, predicate: Predicate) -> None:
        """Wait until `predicate` is true. It may be false again when this method returns."""
        if predicate(self):
            return
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters.append((predicate, future))
        try:
            await future
        finally:
            future.cancel()
            self._waiters = [entry for entry in self._waiters if entry[1] is not future]
