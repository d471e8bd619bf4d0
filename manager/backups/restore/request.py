"""What a user wants restored, and what a source of backups makes of it."""

import datetime as dt
import shlex
from collections.abc import AsyncGenerator, Callable

import msgspec

from common.model.node import Node
from common.model.service import Service
from manager.backups.snapshot_selection import LATEST
from manager.volume_operations.change_types import Restore
from manager.volume_operations.prepared_change import Progress


class RestoreRequest(msgspec.Struct, frozen=True, kw_only=True):
    name: str  # of a service, a volume or a stack
    version: str = LATEST
    to: str = ""  # the node for the restored volumes, if that is not their home
    source: str = ""  # the stack or volume whose backup it is, if that is another one
    path: str = ""  # only this file or directory
    may_be_empty: tuple[str, ...] = ()
    prefers_job: bool = False  # decides for a service that has both kinds of backups
    volumes: tuple[str, ...] = ()  # if given, exactly these, and `name` is only for messages
    stopped_nodes: tuple[str, ...] = ()  # ids of silent homes that, says the client, write no more
    emptied: tuple[str, ...] = ()  # other volumes of the services, which the user gives up
    old_home_flags: tuple[str, ...] = ()  # such as --machine-is-off, as the user has given them

    @property
    def cli_command(self) -> str:
        """Return the command by which a repeated request finds its running restore."""
        return self._command(())

    @property
    def advised_command(self) -> str:
        """Return the command for advice, which would be refused without `old_home_flags`."""
        return self._command(self.old_home_flags)

    def _command(self, first: tuple[str, ...]) -> str:
        flags = [*first, *(("--version", self.version) if self.version != LATEST else ())]
        flags += ("--to", self.to) if self.to else ()
        flags += ("--from", self.source) if self.source else ()
        flags += ("--path", self.path) if self.path else ()
        flags += (word for name in sorted(self.may_be_empty) for word in ("--allow-empty", name))
        group = "volume" if self.prefers_job else "backup"
        return shlex.join(("shoal", group, "restore", *flags, self.name))


class NodeRestorePlan(msgspec.Struct, frozen=True, kw_only=True):
    """Volumes of one node that one source restores."""

    volumes: dict[str, Service]  # each with one of its services
    old: Node
    node: Node
    fill: Callable[[Restore], AsyncGenerator[Progress, None]]  # creates the new volumes
    room: int  # bytes that they need
    is_estimate: bool = False  # `room` is that of the present files
    path: str = ""  # in the only volume
    notes: tuple[str, ...] = ()
    backup_times: dict[str, dt.datetime] = {}  # by volume; a job does not tell them
    members: tuple[Service, ...] = ()  # the services of replication groups, which all have to stop
    given_up: tuple[str, ...] = ()  # see `PreparedChange`
