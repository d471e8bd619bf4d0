"""Finds the services that mount a volume, and those that would be a second writer of its files."""

from collections.abc import Iterable, Iterator

from common.model import extension_labels
from common.model.mounts import Mount
from common.model.node import Node
from common.model.service import Service, ServiceSpec
from common.model.task import ContainerSpec, Task, TaskSpec
from common.model.volume import VolumeRecord, is_path
from manager.specs import databases, defaults, extensions, local_volumes
from manager.specs.local_volumes import SHARED
from manager.store.view import View
from manager.volume_rules import nodes


def name_of(service: Service) -> str:
    """Return the name that `service` has among the users of a copy."""
    return service.spec.name.lower()


def stack_of(spec: ServiceSpec) -> str:
    return spec.labels.get(extension_labels.STACK, "")


def is_visitor(spec: ServiceSpec) -> bool:
    """Whether this is a job that the cluster has put next to the files of another service."""
    wishes = extensions.parse_stored(spec)
    return bool(wishes.backup_of or wishes.run_of)


def is_active(service: Service) -> bool:
    """Whether `service` is meant to have tasks all the time."""
    mode = service.spec.mode
    return mode.global_ is not None or (not mode.is_job and defaults.replicas(service.spec) > 0)


def services_of(
    view: View, volume: str, node: Node | None = None, *, removed: bool = False
) -> list[Service]:
    """Return the services whose specs mount `volume`, without jobs for backups and `stack run`.

    `node` is for names that depend on it. With `removed`, services count until they are deleted.
    """
    _, is_path, path = volume.partition(":")
    if is_path:
        found = [s for s in view.find(Service, bind=path) if volume in local_volumes.paths_of(s)]
    else:
        found = view.find(Service, volume=volume)
        found += [
            service
            for service in view.find(Service, volume_template=True)
            if service not in found
            and may_be_named(service, volume)
            and local_volumes.slot_with(service, volume, node) is not None
        ]
    return [s for s in found if (removed or not s.pending_delete) and not is_visitor(s.spec)]


def stack_with(view: View, record: VolumeRecord) -> str:
    """Return the stack to which a volume belongs: that in its label, or else that of a user."""
    labelled = (copy.stack for copy in record.copies)
    used = (stack_of(service.spec) for service in services_of(view, record.id))
    return next(filter(None, labelled), "") or next(used, "")


def may_be_named(service: Service, volume: str) -> bool:
    """Whether a template of `service` begins like `volume`. That is faster than filling it in."""
    parts = (
        m.source.partition("{{") for m in local_volumes.volume_mounts(service.spec.task_template)
    )
    return any(is_template and volume.startswith(start) for start, is_template, _ in parts)


def uses(service: Service, task: Task, volume: str) -> bool:
    """Whether `task`, which belongs to `service`, mounts `volume`."""
    return any(local_volumes.mounts_of(service, volume, task.slot, task.spec))


def tasks_with(view: View, service: Service, volume: str) -> list[Task]:
    """Return the tasks of `service` that mount `volume`, oldest first."""
    return [t for t in view.find(Task, service_id=service.id) if uses(service, t, volume)]


def written(
    service: Service, volume: str, slot: int = -1, spec: TaskSpec | None = None
) -> list[Mount]:
    """Return the mounts by which the task in `slot` can write to `volume`; -1: in any slot."""
    slot = (local_volumes.slot_with(service, volume) or 0) if slot < 0 else slot
    return [m for m in local_volumes.mounts_of(service, volume, slot, spec) if not m.read_only]


def are_twins(volume: str, one: Service, other: Service, task: Task | None = None) -> bool:
    """Whether two services run the same program on the files of `volume`, as after a rename.

    `task` belongs to `other`, and may have an earlier spec. Tags do not count, because another
    version of a database destroys the files just as well.
    """
    theirs = task.spec if task is not None else other.spec.task_template
    a, b = (s.container_spec or ContainerSpec() for s in (one.spec.task_template, theirs))
    is_same = (a.command, a.args) == (b.command, b.args) or databases.are_both_servers(a, b)
    if one.id == other.id or not is_same:
        return False
    if _identities(a.image).isdisjoint(_identities(b.image)):
        return False
    if is_path(volume) and _have_own_files(a, b):
        return False
    targets = {mount.target.rstrip("/") for mount in written(one, volume)}
    mounts = written(other, volume, task.slot if task is not None else -1, theirs)
    return any(mount.target.rstrip("/") in targets for mount in mounts)


def _have_own_files(a: ContainerSpec, b: ContainerSpec) -> bool:
    """Whether each has its own files at one path, like the servers of a replicated database.

    A directory that they both mount then has their settings, and merely lacks `:ro`.
    """
    ours = {mount.target: mount.source for mount in a.mounts if not mount.read_only}
    return any(ours.get(m.target, m.source) != m.source for m in b.mounts if not m.read_only)


def _identities(image: str) -> set[str]:
    """Return the repository of `image`, and its digest: built images have their service's name."""
    name, _, digest = image.partition("@")
    directory, slash, last = name.rpartition("/")
    repository = f"{directory}{slash}{last.partition(':')[0]}"
    return {repository.removeprefix("docker.io/").removeprefix("library/"), digest} - {""}


def may_write_together(record: VolumeRecord, one: Service, other: Service) -> bool:
    return is_allowed(one, other) or {name_of(one), name_of(other)} <= set(record.together)


def is_allowed(*services: Service) -> bool:
    """Whether one of `services` has the label that allows several writers."""
    return any(extensions.parse_stored(one.spec).volumes == SHARED for one in services)


def twins_of(volume: str, service: Service, others: Iterable[Service]) -> list[Service]:
    """Return those of `others` that run the program of `service` on `volume` without leave."""
    return [o for o in others if are_twins(volume, service, o) and not is_allowed(service, o)]


def in_the_way(view: View, service: Service, record: VolumeRecord) -> Iterator[tuple[str, Service]]:
    """Yield the nodes on which a task of `service` would be a second writer, with the first one."""
    # A service whose spec has lost the volume may still have a task with it.
    earlier = (s for c in record.copies for user in c.users for s in view.find(Service, name=user))
    others = {one.id: one for one in (*services_of(view, record.id, removed=True), *earlier)}
    for other in () if is_visitor(service.spec) else others.values():
        if other.id == service.id or may_write_together(record, service, other):
            continue
        for task in view.find(Task, service_id=other.id):
            # The node holds a task back until a stopping one has left its volume, but not its path.
            stays = task.desired_state.to_run and not other.pending_delete
            is_stopping = record.is_path and nodes.is_ready(view, task.node_id)
            is_there = task.status.state.on_node and (stays or is_stopping)
            if is_there and are_twins(record.id, service, other, task):
                yield task.node_id, other
        # The first one keeps its place between two of its tasks.
        if is_active(other) and not other.pending_delete and are_twins(record.id, service, other):
            for copy in record.copies:
                if name_of(other) in copy.users and name_of(service) not in copy.users:
                    yield copy.node_id, other
