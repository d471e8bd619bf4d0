"""Finds the local volumes that the tasks of a spec mount, with their templates filled in."""

import enum
import functools
import re
from collections.abc import Iterator
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from common.errors import Invalid
from common.identity_cache import cache_by_identity
from common.model import extension_labels
from common.model.mounts import Mount
from common.model.node import Node, NodeDescription
from common.model.service import Service, ServiceSpec
from common.model.task import Platform, Task, TaskSpec, TaskState, TaskStatus
from common.model.task_template import build_template_context, expand_mount_source
from common.model.volume import bind_record_name as path_name
from common.model.volume import is_bind_record_name
from common.volumes import anonymous_volumes, redis_persistence, service_kind
from manager.specs import defaults, extensions
from manager.specs.outdated_tasks import constraints

# Values of the label shoal.volumes
HOME, ANYWHERE, PER_NODE, SHARED = "home", "anywhere", "per-node", "shared"
# Each node has these for itself, so a service that mounts them keeps no data there.
_OF_THE_SYSTEM = (
    *("/dev/", "/proc/", "/sys/", "/run/", "/var/run/", "/tmp/", "/var/log/", "/lib/modules/"),
    *("/etc/localtime/", "/etc/timezone/", "/etc/ssl/", "/var/lib/docker/"),
)
_DOCKER_VOLUMES = "/var/lib/docker/volumes/"  # the directories below it do have data


class VolumeScope(enum.Enum):
    """Which tasks of a service get the same name for a volume."""

    SERVICE = enum.auto()  # all of them: data
    SLOT = enum.auto()  # those of one slot: data-{{.Task.Slot}}
    NODE = enum.auto()  # those on one node: data-{{.Node.Hostname}}
    TASK = enum.auto()  # no two: data-{{.Task.ID}}


class NamedVolume(msgspec.Struct, frozen=True):
    """A named volume of a task. `is_plain`: the mount gives it neither options nor a driver."""

    name: str
    scope: VolumeScope
    is_plain: bool


def volume_mounts(spec: TaskSpec) -> Iterator[Mount]:
    """Yield the mounts of named volumes. Their sources may be templates."""
    for mount in spec.container_spec.mounts if spec.container_spec is not None else ():
        if mount.type == "volume" and mount.source:
            yield mount


class _MountIndex(NamedTuple):
    by_source: dict[str, list[Mount]]
    has_templates: bool


@cache_by_identity  # rules ask for each volume in turn
def _mount_index(spec: TaskSpec) -> _MountIndex:
    by_source: dict[str, list[Mount]] = {}
    for mount in volume_mounts(spec):
        by_source.setdefault(mount.source, []).append(mount)
    return _MountIndex(by_source, any("{{" in source for source in by_source))


def anonymous_names(service: Service, slot: int | None = None) -> dict[str, str]:
    """Return path -> name for the anonymous volumes that `service` keeps for `slot`, or for any."""
    is_any = slot is None or service.spec.mode.is_single
    return {v.target: v.name for v in service.anonymous_volumes if is_any or v.slot == slot}


def effective_template(
    service: Service, slot: int | None = None, spec: TaskSpec | None = None
) -> TaskSpec:
    """Return the service's template, or `spec`, with the kept anonymous volumes that it mounts."""
    spec = spec or service.spec.task_template
    if not service.anonymous_volumes or spec.container_spec is None:
        return spec
    mounted = {volume.target for volume in service.anonymous_volumes if volume.is_mounted}
    names = {path: name for path, name in anonymous_names(service, slot).items() if path in mounted}
    return replace(spec, container_spec=anonymous_volumes.with_names(spec.container_spec, names))


def with_kept_volumes(spec: ServiceSpec, deployed: Service | None) -> ServiceSpec:
    """Return `spec` with the anonymous volumes that it gets from the `deployed` service."""
    if deployed is None or not deployed.anonymous_volumes:
        return spec
    if spec.labels.get(extension_labels.VOLUMES) == ANYWHERE:
        return spec
    return replace(spec, task_template=effective_template(deployed, spec=spec.task_template))


def unwritten_names(service: Service) -> set[str]:
    """Return the kept anonymous volumes of `service` to which no task has written."""
    return {volume.name for volume in service.anonymous_volumes if volume.is_unwritten}


def with_written_volumes(service: Service) -> ServiceSpec:
    """Return the spec of `service` with those of its kept anonymous volumes that may have data."""
    if not service.anonymous_volumes:
        return service.spec
    written = tuple(volume for volume in service.anonymous_volumes if not volume.is_unwritten)
    return with_kept_volumes(service.spec, replace(service, anonymous_volumes=written))


def may_be_cache(spec: ServiceSpec) -> bool:
    return redis_persistence.may_be_cache(spec.labels, spec.task_template.container_spec)


@cache_by_identity
def has_only_logs_or_caches(spec: TaskSpec) -> bool:
    """Whether all that tasks of `spec` write to volumes is in /var/log or /var/cache."""
    targets = [mount.target for mount in volume_mounts(spec) if not mount.read_only]
    are_scratch = all(map(anonymous_volumes.is_for_logs_or_caches, targets))
    return bool(targets) and are_scratch and not has_data_binds(spec)


def is_stateful(service: Service) -> bool:
    """Say whether `service` is stateful, also by what its kept anonymous volumes show."""
    spec = with_kept_volumes(service.spec, service)
    return service_kind.classify_service(replace(service, spec=spec)).is_stateful


def has_only_image_volumes(service: Service) -> bool:
    """Say whether kept anonymous volumes are the only sign that `service` may have data."""
    if not service.anonymous_volumes or extension_labels.VOLUMES in service.spec.labels:
        return False
    if may_be_cache(service.spec):
        return True
    written = service.spec.task_template
    return not (any(volume_mounts(written)) or has_data_binds(written) or is_stateful(service))


def has_local_data(spec: TaskSpec) -> bool:
    """Whether tasks of `spec` may leave files on their node that their successors need."""
    mounts = spec.container_spec.mounts if spec.container_spec is not None else ()
    return bool(mounts) and any(
        (mount.type == "volume" and mount.source) or (mount.type == "bind" and not mount.read_only)
        for mount in mounts
    )


def writes_data(service: Service) -> bool:
    """Whether `service` has a writable mount other than sockets, system files, logs and caches."""
    spec = with_written_volumes(service).task_template
    mounts = spec.container_spec.mounts if spec.container_spec is not None else ()
    volumes = [mount for mount in mounts if mount.type in ("volume", "cluster") and mount.source]
    targets = [mount.target for mount in (*volumes, *data_bind_mounts(spec)) if not mount.read_only]
    return not (
        all(map(anonymous_volumes.is_for_logs_or_caches, targets)) or may_be_cache(service.spec)
    )


def task_volumes(
    service: Service, slot: int, spec: TaskSpec | None = None, node: Node | None = None
) -> list[NamedVolume]:
    """Return the named volumes of the task in `slot`, which is 0 in a global service.

    `spec` is that of the task, if it may differ from the service's. Names that depend on the node
    or the task stay templates, unless the former can be filled in for `node`.
    """
    found: dict[str, NamedVolume] = {}
    for mount in volume_mounts(effective_template(service, slot, spec)):
        volume = _volume_of(mount, service, slot, node)
        found.setdefault(volume.name, volume)
    return list(found.values())


def _volume_of(mount: Mount, service: Service, slot: int, node: Node | None) -> NamedVolume:
    name, scope = _name(mount.source, service, slot, node)
    if anonymous_volumes.is_kept(mount) and not service.spec.mode.is_single:
        scope = VolumeScope.SLOT
    driver = mount.volume_options.driver_config if mount.volume_options else None
    is_plain = driver is None or (driver.name in ("", "local") and not driver.options)
    return NamedVolume(name, scope, is_plain)


def max_concurrent_tasks(service: Service) -> int:
    """Return how many tasks a replicated service or job may have at a time."""
    if (autoscale := extensions.parse_stored(service.spec).autoscale) is not None:
        return autoscale.most
    job = service.spec.mode.replicated_job
    return (job.max_concurrent or 1) if job is not None else defaults.replicas(service.spec)


def data_bind_mounts(spec: TaskSpec, *, read_only: bool = False) -> Iterator[Mount]:
    """Yield the bind mounts in which tasks may keep data, or read it. Sources may be templates."""
    for mount in spec.container_spec.mounts if spec.container_spec is not None else ():
        path = mount.source.rstrip("/")
        is_system = f"{path}/".startswith(_OF_THE_SYSTEM) and not path.startswith(_DOCKER_VOLUMES)
        is_data = not is_system and not path.endswith(".sock")
        if mount.type == "bind" and mount.read_only == read_only and is_data and path:
            yield mount


def _paths(spec: TaskSpec) -> Iterator[Mount]:
    return (mount for mount in data_bind_mounts(spec) if "{{" not in mount.source)


def has_data_binds(spec: TaskSpec) -> bool:
    return any(_paths(spec))


def _path_name(service: Service, mount: Mount) -> str:
    return bind_record_name(service, mount.source)


def bind_record_name(service: Service, path: str) -> str:
    """Return the name of the record that `service` has for a directory of its node."""
    owner = service.spec.labels.get(extension_labels.STACK) or service.spec.name
    return path_name(owner.lower(), path.rstrip("/"))


def bind_record_names(service: Service, spec: TaskSpec | None = None) -> list[str]:
    """Return the names of the records for the directories to which bind mounts let it write."""
    if service.spec.mode.is_job:
        return []
    found = _paths(spec or service.spec.task_template)
    return list(dict.fromkeys(_path_name(service, mount) for mount in found))


def volume_record_names(service: Service) -> list[str]:
    """Return the paths, and the plain volumes of all slots, unless they are named after nodes."""
    slots = initial_slots(service)
    if not any("{{" in mount.source for mount in volume_mounts(service.spec.task_template)):
        slots = slots[:1]
    kept = {volume.slot for volume in service.anonymous_volumes}
    found = (volume for slot in (*slots, *kept) for volume in task_volumes(service, slot))
    names = (
        v.name for v in found if v.is_plain and v.scope in (VolumeScope.SERVICE, VolumeScope.SLOT)
    )
    return [*dict.fromkeys(names), *bind_record_names(service)]


def mounts_of_volume(
    service: Service, name: str, slot: int, spec: TaskSpec | None = None
) -> list[Mount]:
    """Return the mounts by which the task in `slot` has the volume or directory `name`."""
    spec = effective_template(service, slot, spec)
    if is_bind_record_name(name):
        return [mount for mount in _paths(spec) if _path_name(service, mount) == name]
    return _named_mounts(service, name, slot, spec)


def _named_mounts(service: Service, name: str, slot: int, spec: TaskSpec) -> list[Mount]:
    index = _mount_index(spec)
    if not index.has_templates:
        return list(index.by_source.get(name, ()))
    return [m for m in volume_mounts(spec) if _name(m.source, service, slot, None)[0] == name]


def sources_by_mount_path(service: Service) -> dict[str, str]:
    """Return path in the container -> volume or directory, for the first slot."""
    slot = initial_slots(service)[0]
    spec = effective_template(service, slot)
    found = {m.target: _name(m.source, service, slot, None)[0] for m in volume_mounts(spec)}
    return found | {mount.target: _path_name(service, mount) for mount in _paths(spec)}


def find(service: Service, name: str, spec: TaskSpec | None = None) -> NamedVolume | None:
    """Return the volume `name` as tasks of `service` have it, unless it is named after a node."""
    if spec is not None and spec is not service.spec.task_template:
        service = replace(service, spec=replace(service.spec, task_template=spec))
    slot = first_slot_mounting(service, name)
    if slot is None:
        return None
    mounts = _named_mounts(service, name, slot, effective_template(service, slot))
    return _volume_of(mounts[0], service, slot, None) if mounts else None


def volume_scope(service: Service, name: str, spec: TaskSpec | None = None) -> VolumeScope:
    found = find(service, name, spec)
    return found.scope if found is not None else VolumeScope.NODE


def is_on_each_node(service: Service, name: str, spec: TaskSpec | None = None) -> bool:
    """Whether the spec itself says that the tasks with `name` need no certain node."""
    if not initial_slots(service)[0]:
        return True
    label = extensions.parse_stored(service.spec).volumes
    is_apart = label in (PER_NODE, ANYWHERE) and max_concurrent_tasks(service) > 1
    if is_bind_record_name(name):
        return is_apart or label == PER_NODE
    found = find(service, name, spec)
    if found is None or not found.is_plain or found.scope in (VolumeScope.NODE, VolumeScope.TASK):
        return True
    return is_apart and found.scope is VolumeScope.SERVICE


def initial_slots(service: Service) -> range:
    """Return the slots that `service` fills first; at least one. A global service has only 0."""
    if service.spec.mode.global_ is not None or service.spec.mode.global_job is not None:
        return range(1)
    return range(1, max(defaults.replicas(service.spec), 1) + 1)


def first_slot_mounting(service: Service, volume: str, node: Node | None = None) -> int | None:
    """Return the first slot whose tasks mount `volume` on `node`, or None if there is none.

    The slot may be empty now: `data-7` belongs to slot 7, also while there are three replicas.
    """
    sources, has_templates = _mount_index(effective_template(service))
    slots = initial_slots(service)
    for kept in service.anonymous_volumes:
        if kept.name == volume and volume in sources:
            return slots[0] if service.spec.mode.is_single else kept.slot
    if not has_templates:
        return slots[0] if volume in sources else None
    named = map(int, re.findall(r"[1-9]\d{0,8}", volume)) if slots[0] else ()
    for slot in (slots[0], *named, *slots[1:_SLOTS_TRIED]):
        if any(found.name == volume for found in task_volumes(service, slot, node=node)):
            return slot
    return None


def excluded_from_backups(service: Service) -> dict[str, str]:
    """Return the volumes of the first slot that a backup job cannot find, each with the reason."""
    spec, slots = service.spec.task_template, initial_slots(service)
    keys = (text.partition("==")[0].strip().lower() for text in constraints(spec))
    is_on_one_node = any(key in ("node.id", "node.hostname") for key in keys)
    is_one = len(slots) == 1 and extensions.parse_stored(service.spec).autoscale is None
    found = {}
    for volume in task_volumes(service, slots[0]):
        name = volume.name
        if volume.scope is VolumeScope.TASK:
            found[name] = f"each task has a new volume {name}; give it a name that stays"
        elif ".Node.Labels" in name:
            found[name] = f"the name of volume {name} depends on labels of its node"
        elif volume.scope is VolumeScope.SLOT and not (is_one or is_on_one_node):
            found[name] = (
                f"each replica has its own volume, such as {name}, and a restore needs all on one "
                "node; use one service for each replica, or a constraint node.hostname==NODE"
            )
    return found


def backup_blocker(service: Service) -> str:
    """Return why a backup job would find none of the volumes of `service`, or ""."""
    reasons = list(excluded_from_backups(service).values())
    is_empty = len(reasons) == len(task_volumes(service, initial_slots(service)[0]))
    return reasons[0] if reasons and is_empty else ""


_SLOTS_TRIED = 16  # for templates that choose a name without the slot's number
_ONE, _OTHER = (
    Node(id=id, description=NodeDescription(hostname=id, platform=Platform(architecture=id)))
    for id in ("one", "other")
)


def _name(source: str, service: Service, slot: int, node: Node | None) -> tuple[str, VolumeScope]:
    """Fill in a template, and find out what it depends on by filling in other values."""
    if "{{" not in source:
        return source, VolumeScope.SERVICE
    if node is not None:
        return _filled_in(source, service, slot, node)
    labels = tuple(service.spec.labels.items())
    return _for_any_node(source, service.id, service.spec.name, labels, slot)


@functools.lru_cache(maxsize=1024)  # each rule asks again, and an answer renders five templates
def _for_any_node(
    source: str, id: str, name: str, labels: tuple[tuple[str, str], ...], slot: int
) -> tuple[str, VolumeScope]:
    service = Service(id=id, spec=ServiceSpec(name=name, labels=dict(labels)))
    return _filled_in(source, service, slot, None)


def _filled_in(
    source: str, service: Service, slot: int, node: Node | None
) -> tuple[str, VolumeScope]:
    def filled(slot: int = slot, node: Node = node or _ONE, id: str = "one") -> str:
        task = Task(
            id=id,
            name=f"{service.spec.name}.{slot}.{id}",
            spec=TaskSpec(),
            service_id=service.id,
            service_annotations=service.spec,
            slot=slot,
            node_id=node.id,
            status=TaskStatus(state=TaskState.NEW),
            desired_state=TaskState.RUNNING,
        )
        return expand_mount_source(source, build_template_context(task, node.description))

    try:
        name = filled()
        if name != filled(id="other"):
            return source, VolumeScope.TASK
        if ".Node.Labels" in source:
            return source, VolumeScope.NODE
        if name != filled(node=_OTHER):
            return (name if node is not None else source), VolumeScope.NODE
        neighbours = [other for other in (slot - 1, slot + 1) if slot and other]
        is_own = bool(neighbours) and all(filled(other) != name for other in neighbours)
    except Invalid:  # the node rejects the task with the same error
        return source, VolumeScope.TASK
    return name, VolumeScope.SLOT if is_own else VolumeScope.SERVICE
