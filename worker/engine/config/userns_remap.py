"""Maps the user and group ids of containers to other ids of the machine (`userns_remap`)."""

import json
from collections.abc import Iterable
from pathlib import Path

import msgspec

from common.errors import Invalid
from common.model.container import HostConfig
from worker.engine.config import namespaces
from worker.engine.model.container import TmpfsFile
from worker.runtime.plan import IdMapping
from worker.runtime.userns import to_host_id

_DEFAULT = "dockremap"  # the user that "default" stands for, as in Docker
NO_MAPPING = IdMapping((), ())
_NOBODY = 65534  # id that the kernel shows for an id outside of the mapping
Range = tuple[int, int, int]  # first id in the container, first id on the machine, number of ids


class UsernsMap:
    """The id mapping of this node's containers. It is empty if ids are not mapped."""

    def __init__(self, uids: tuple[Range, ...] = (), gids: tuple[Range, ...] = ()) -> None:
        self._uids = uids
        self._gids = gids

    @property
    def ranges(self) -> tuple[tuple[Range, ...], tuple[Range, ...]]:
        """The ranges of user ids, and those of group ids. Both are empty if ids are not mapped."""
        return self._uids, self._gids

    def check_compatible(self, host: HostConfig, runtime: str) -> None:
        """If ids are mapped, raise Invalid for settings that need the machine's user namespace."""
        if not self._uids or host.userns_mode == "host":
            return
        features = {
            "privileged mode": host.privileged,
            "adding capabilities": host.cap_add,
            "sharing the machine's pid namespace": host.pid_mode == "host",
            "the machine's network": host.network_mode == "host",
            "sharing another container's namespaces": namespaces.namespace_owner_ids(host),
            f"the runtime {runtime}": runtime,
        }
        for what, wanted in features.items():
            if wanted:
                raise Invalid(f"{what} needs --userns=host, because this node remaps user ids")

    def mapping(self, host: HostConfig) -> IdMapping:
        """Return the mapping of a container. It is empty if the container has none."""
        return NO_MAPPING if host.userns_mode == "host" else IdMapping(self._uids, self._gids)

    def oci_annotation(self, host: HostConfig) -> str:
        """Return the mapping as an annotation for the runtime; "" if the container has none."""
        mapping = self.mapping(host)
        return json.dumps({"uids": mapping.uids, "gids": mapping.gids}) if mapping.uids else ""

    def with_host_ids(self, host: HostConfig, files: Iterable[TmpfsFile]) -> list[TmpfsFile]:
        """Return `files` with the ids of their owners as the machine sees them.

        Raises Invalid if an owner is not in the mapping.
        """
        if not self.oci_annotation(host):
            return list(files)
        try:
            return [
                msgspec.structs.replace(
                    file, uid=to_host_id(self._uids, file.uid), gid=to_host_id(self._gids, file.gid)
                )
                for file in files
            ]
        except OSError as error:
            raise Invalid(f"a secret's or config's owner: {error.strerror}") from error


def to_container_uid_gid(ids: tuple[Range, ...], number: int) -> int:
    """Return the id in the container for an id on the machine, or 65534 if it is not mapped.

    If `ids` is empty, both ids are the same.
    """
    for first, there, count in ids:
        if there <= number < there + count:
            return first + number - there
    return _NOBODY if ids else number


def load_mapping(wanted: str, directory: Path = Path("/etc")) -> UsernsMap:
    """Return the mapping for the setting `userns_remap`. Raises Invalid.

    The setting is "USER[:GROUP]", "default", or "" for no mapping. The ids are read from the files
    subuid and subgid in `directory`.
    """
    if not wanted:
        return UsernsMap()
    user, _, group = (_DEFAULT if wanted == "default" else wanted).partition(":")
    found = []
    for name, owner in (("subuid", user), ("subgid", group or user)):
        path = directory / name
        text = path.read_text(errors="replace") if path.exists() else ""
        ids = parse_subid_ranges(text, owner)
        if not ids:
            raise Invalid(
                f"userns_remap = {wanted!r}: {path} has no range for {owner}; "
                f"add a line such as {owner}:100000:65536"
            )
        found.append(ids)
    return UsernsMap(*found)


def parse_subid_ranges(text: str, owner: str) -> tuple[Range, ...]:
    """Return the id ranges that `owner` has in `text`, the content of a subuid or subgid file.

    In the container, the ranges follow each other without gaps, from id 0. Does no I/O.
    """
    found: list[Range] = []
    first = 0
    for line in text.splitlines():
        name, _, rest = line.strip().partition(":")
        start, _, count = rest.partition(":")
        if name == owner and start.isdecimal() and count.isdecimal() and int(count):
            found.append((first, int(start), int(count)))
            first += int(count)
    return tuple(found)
