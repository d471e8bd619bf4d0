"""Reads, creates, changes and removes cluster volumes.

Their storage plugins create and delete the real volumes, which takes some time.
`manager/csi/provisioner.py` calls the plugins.
"""

import re
from collections.abc import Sequence

from msgspec.structs import replace

from common.docker.list_filters import has_label, name_matches, parse_bool
from common.errors import Conflict, Invalid, NotFound
from common.ids import IdGenerator
from common.model.base import to_json
from common.model.node import Node
from common.model.secret import Secret
from common.model.service import Service
from common.model.volume import (
    CapacityRange,
    ClusterVolume,
    ClusterVolumeSpec,
    TopologyRequirement,
    VolumeSecret,
)
from manager.api.list_filters import Filters, Test, apply_filters
from manager.queries import cluster_volumes
from manager.queries.lookup import resolve, version_conflict
from manager.store.store import Store, Tx, View

BYTES_MAX = 100_000  # maximum size of a volume's definition in bytes
_NAME = re.compile(r"[a-zA-Z0-9][a-zA-Z0-9_.-]{0,127}")
_FIXED = (
    "group", "access_mode", "secrets", "accessibility_requirements", "capacity_range",
)  # fmt: skip


class ClusterVolumes:
    """Reads, creates, changes and removes cluster volumes."""

    def __init__(self, store: Store, ids: IdGenerator) -> None:
        self._store = store
        self._ids = ids

    def list(self, filters: Filters) -> Sequence[ClusterVolume]:
        """Return the volumes that pass the filters. Raises Invalid for a wrong filter."""
        view = self._store.view()

        def dangling(volume: ClusterVolume, value: str) -> bool:
            return parse_bool("dangling", value) is not _is_needed(view, volume)

        return apply_filters(view.find(ClusterVolume), filters, {**_TESTS, "dangling": dangling})

    def get(self, ref: str) -> ClusterVolume:
        """Return a volume. `ref` is its name, its id, or the beginning of its id.

        Raises NotFound, or Invalid if several match.
        """
        return find_volume(self._store.view(), ref)

    async def create(self, volume: ClusterVolume) -> ClusterVolume:
        """Store a new volume, and return it with its new id.

        Raises Invalid, Conflict (name in use), or NotFound (missing secret or plugin).
        """
        validate_volume(volume)
        made = replace(volume, id=self._ids.new())
        await self._store.update(lambda tx: tx.put(_resolved(tx, made)))
        return self.get(made.id)

    async def update(self, ref: str, version: int, spec: ClusterVolumeSpec) -> None:
        """Change the availability of a volume. Its other settings cannot be changed.

        `spec` may leave the other settings out. Raises Invalid, NotFound, or Conflict if `version`
        is outdated.
        """

        def write(tx: Tx) -> None:
            old = find_volume(tx, ref)
            if version != old.version.index:
                raise version_conflict(f"volume {old.name}", version)
            given = _plain(spec)
            for field in _FIXED:
                value = getattr(given, field)
                if value and value != getattr(old.spec, field):
                    raise Invalid(
                        f"volume {old.name}: {field} cannot be changed, only the availability can; "
                        "create another volume"
                    )
            tx.put(replace(old, spec=replace(old.spec, availability=spec.availability)))

        await self._store.update(write)

    async def remove(self, ref: str, *, force: bool = False) -> None:
        """Delete a volume with its data. It remains visible until its plugin has deleted it.

        With `force`, the volume is removed from the cluster at once, even if it is in use. But the
        plugin is not called, so the data is not deleted. Raises NotFound, Invalid, or Conflict if
        the volume is in use.
        """

        def write(tx: Tx) -> None:
            volume = find_volume(tx, ref)
            if force:
                tx.delete(ClusterVolume, volume.id)
                return
            if names := _in_use_by(tx, volume):
                raise Conflict(f"volume {volume.name} is in use by {', '.join(names)}")
            tx.put(replace(volume, pending_delete=True))

        await self._store.update(write)


def find_volume(view: View, ref: str) -> ClusterVolume:
    """Return a volume. `ref` is its name, its id, or the beginning of its id.

    Raises NotFound, or Invalid if several match.
    """
    return resolve("volume", ref, view.find(ClusterVolume), lambda volume: (volume.name,))


def validate_volume(volume: ClusterVolume) -> None:
    """Check a new volume without looking at the cluster. Raises Invalid."""
    if not _NAME.fullmatch(volume.name):
        raise Invalid(
            f"volume name {volume.name[:80]!r} is not valid: a cluster volume needs a name of "
            "letters, digits, -, _ and ., beginning with a letter or digit"
        )
    if volume.driver in ("", "local"):
        raise Invalid("cluster volumes are created by a storage plugin: name it with --driver")
    access = volume.spec.access_mode
    if access is None or (access.mount_volume is None) is (access.block_volume is None):
        raise Invalid("AccessMode: give either MountVolume or BlockVolume (--type mount or block)")
    room = volume.spec.capacity_range or CapacityRange()
    if min(room.required_bytes, room.limit_bytes) < 0 or 0 < room.limit_bytes < room.required_bytes:
        raise Invalid(
            f"CapacityRange: from {room.required_bytes} to {room.limit_bytes} bytes is not a range"
        )
    if len(to_json(volume)) > BYTES_MAX:
        raise Invalid(
            f"volume {volume.name} has more than {BYTES_MAX} bytes; shorten its labels and options"
        )


def _resolved(view: View, volume: ClusterVolume) -> ClusterVolume:
    """Return `volume` as it is stored. Raises NotFound (secret or plugin) and Invalid."""
    known = {info.plugin_name for node in view.find(Node) for info in node.description.csi_info}
    if volume.driver not in known:
        there = f"there are {', '.join(sorted(known))}" if known else "there are none"
        raise NotFound(
            f"storage plugin {volume.driver[:80]!r} does not run on any node ({there}): start "
            "it, with its socket at csi/NAME.sock in the daemon's run directory"
        )
    secrets = tuple(_named(view, secret) for secret in volume.spec.secrets)
    return replace(volume, spec=replace(_plain(volume.spec), secrets=secrets))


def _named(view: View, ref: VolumeSecret) -> VolumeSecret:
    present = [secret for secret in view.find(Secret) if not secret.needed_by]
    found = resolve("secret", ref.secret, present, lambda secret: (secret.spec.name,))
    if found.spec.driver_name:
        raise Invalid(
            f"secret {ref.secret} comes from driver {found.spec.driver_name}, which returns it to "
            "tasks only: a volume needs a secret whose data is stored in the cluster"
        )
    return replace(ref, secret=found.spec.name)


def _plain(spec: ClusterVolumeSpec) -> ClusterVolumeSpec:
    """Return `spec` without the empty structures that clients send for unused settings."""
    room, places = spec.capacity_range, spec.accessibility_requirements
    return replace(
        spec,
        capacity_range=None if room == CapacityRange() else room,
        accessibility_requirements=None if places == TopologyRequirement() else places,
    )


def _in_use_by(view: View, volume: ClusterVolume) -> list[str]:
    """Return the services that have the volume in their spec, and the tasks that use it."""
    names = {
        f"service {service.spec.name}"
        for service in view.find(Service)
        if not service.pending_delete
        and any(
            mount.source.lower() == volume.name.lower()
            for mount in cluster_volumes.cluster_mounts(service.spec.task_template)
        )
    }
    return sorted(
        names | {f"task {task.name}" for task in cluster_volumes.tasks_using(view, volume)}
    )


def _is_needed(view: View, volume: ClusterVolume) -> bool:
    """Whether a node has the volume, or a service names it or its group."""
    group = f"{cluster_volumes.GROUP}{volume.spec.group}"
    return bool(volume.publish_status) or any(
        mount.source.lower() in (volume.name.lower(), group.lower())
        for service in view.find(Service)
        for mount in cluster_volumes.cluster_mounts(service.spec.task_template)
    )


_TESTS: dict[str, Test[ClusterVolume]] = {
    "name": lambda volume, value: name_matches(value, volume.name),
    "driver": lambda volume, value: volume.driver == value,
    "label": lambda volume, value: has_label(volume.labels, value),
}
