"""Finds the services that mount a volume, and those that would be a second writer of its files."""

import enum
import posixpath
import re
from collections.abc import Iterable

from common.model import extension_labels
from common.model.mounts import Mount
from common.model.node import Node
from common.model.service import Service, ServiceSpec
from common.model.task import ContainerSpec, Task, TaskSpec
from common.model.volume import VolumeRecord, is_bind_record_name
from common.volumes import service_kind
from common.volumes.service_kind import ServiceKind
from manager.specs import defaults, extensions, local_volumes
from manager.specs.local_volumes import SHARED
from manager.store.view import View

_FOR_DATA = re.compile(r"data|db\b|^/var/lib/|^/bitnami/")  # usual targets for a server's data
_FOR_SETTINGS = re.compile(r"^/(etc|run|var/run)/|/(certs|certificates|ssl|tls|secrets)(/|$)")


def consumer_name(service: Service) -> str:
    """Return the name that `service` has among the users of a copy."""
    return service.spec.name.lower()


def service_stack(spec: ServiceSpec) -> str:
    return spec.labels.get(extension_labels.STACK, "")


def is_helper_job(spec: ServiceSpec) -> bool:
    """Whether this is a job that the cluster has put next to the files of another service."""
    if extension_labels.BACKUP_OF not in spec.labels and extension_labels.RUN_OF not in spec.labels:
        return False  # this is asked for each volume, and reading all labels takes long
    settings = extensions.parse_stored(spec)
    return bool(settings.backup_of or settings.run_of)


def is_always_on(service: Service) -> bool:
    """Whether `service` is meant to have tasks all the time."""
    mode = service.spec.mode
    return mode.global_ is not None or (not mode.is_job and defaults.replicas(service.spec) > 0)


def needs_volume(view: View, service: Service, volume: str) -> bool:
    """Whether `service`, which mounts `volume`, starts tasks with it without a user's command."""
    if extensions.parse_stored(service.spec).schedule is not None:
        return True
    if (
        local_volumes.first_slot_mounting(service, volume) or 0
    ) <= local_volumes.max_concurrent_tasks(service):
        return is_always_on(service)
    # Its slot was scaled away, unless the numbers of the slots have gaps.
    return is_always_on(service) and any(
        task.desired_state.to_run for task in tasks_mounting(view, service, volume)
    )


def services_mounting(
    view: View, volume: str, node: Node | None = None, *, removed: bool = False
) -> list[Service]:
    """Return the services whose specs mount `volume`, without jobs for backups and `stack run`.

    `node` is for names that depend on it. With `removed`, services count until they are deleted.
    """
    _, is_path, path = volume.partition(":")
    if is_path:
        found = [
            s for s in view.find(Service, bind=path) if volume in local_volumes.bind_record_names(s)
        ]
    else:
        found = view.find(Service, volume=volume)
        found += [
            service
            for service in view.find(Service, volume_template=True)
            if service not in found
            and matches_template_prefix(service, volume)
            and local_volumes.first_slot_mounting(service, volume, node) is not None
        ]
    return [s for s in found if (removed or not s.pending_delete) and not is_helper_job(s.spec)]


def owning_stack(view: View, record: VolumeRecord) -> str:
    """Return the stack to which a volume belongs: that in its label, or else that of a user."""
    labelled = (copy.stack for copy in record.copies)
    used = (service_stack(service.spec) for service in services_mounting(view, record.id))
    return next(filter(None, labelled), "") or next(used, "")


def matches_template_prefix(service: Service, volume: str) -> bool:
    """Whether a template of `service` begins like `volume`. That is faster than filling it in."""
    parts = (
        m.source.partition("{{") for m in local_volumes.volume_mounts(service.spec.task_template)
    )
    return any(is_template and volume.startswith(start) for start, is_template, _ in parts)


def task_mounts_volume(service: Service, task: Task, volume: str) -> bool:
    """Whether `task`, which belongs to `service`, mounts `volume`."""
    return any(local_volumes.mounts_of_volume(service, volume, task.slot, task.spec))


def tasks_mounting(view: View, service: Service, volume: str) -> list[Task]:
    """Return the tasks of `service` that mount `volume`, oldest first."""
    return [
        t for t in view.find(Task, service_id=service.id) if task_mounts_volume(service, t, volume)
    ]


def writable_mounts(
    service: Service, volume: str, slot: int = -1, spec: TaskSpec | None = None
) -> list[Mount]:
    """Return the mounts by which the task in `slot` can write to `volume`; -1: in any slot."""
    slot = (local_volumes.first_slot_mounting(service, volume) or 0) if slot < 0 else slot
    return [
        m for m in local_volumes.mounts_of_volume(service, volume, slot, spec) if not m.read_only
    ]


def volume_record_name(service: Service, volume: str) -> str:
    """Return the name that `service` has for `volume`. Each stack has its own for a directory."""
    return (
        local_volumes.bind_record_name(service, volume.partition(":")[2])
        if is_bind_record_name(volume)
        else volume
    )


def all_services_mounting(view: View, volume: str, *, removed: bool = False) -> list[Service]:
    """Return `services_mounting`; for a directory, also the services of other stacks."""
    if not is_bind_record_name(volume):
        return services_mounting(view, volume, removed=removed)
    found = view.find(Service, bind=volume.partition(":")[2])
    found = [
        s for s in found if volume_record_name(s, volume) in local_volumes.bind_record_names(s)
    ]
    return [s for s in found if (removed or not s.pending_delete) and not is_helper_job(s.spec)]


class WriterConflict(enum.Enum):
    """Whether two services are two servers on the same files."""

    NONE = enum.auto()
    POSSIBLE = enum.auto()  # their specs do not show it, so they only get a warning
    TWINS = enum.auto()  # the second one waits


def are_duplicate_services(
    volume: str, one: Service, other: Service, task: Task | None = None
) -> bool:
    """Whether two services run the same program on the same volume, as after a rename."""
    return classify_conflict(volume, one, other, task) is WriterConflict.TWINS


def classify_conflict(
    volume: str, one: Service, other: Service, task: Task | None = None
) -> WriterConflict:
    """Compare what two services would do with `volume` on one node.

    `task` belongs to `other`, and may have an earlier spec. Tags do not count, because another
    version of a database destroys the files just as well.
    """
    if one.id == other.id:
        return WriterConflict.NONE
    spec, slot = (task.spec, task.slot) if task is not None else (other.spec.task_template, -1)
    a, b = (s.container_spec or ContainerSpec() for s in (one.spec.task_template, spec))
    is_same_image = not image_repo_and_digest(a.image).isdisjoint(image_repo_and_digest(b.image))
    our_kind, their_kind = _kinds(one, a, other, b, is_same_image=is_same_image)
    both_serve = our_kind.is_database_server and their_kind.is_database_server
    is_one_database = both_serve and our_kind.database == their_kind.database
    database = our_kind.database if is_one_database else None
    is_same = is_same_image and (a.command, a.args) == (b.command, b.args)
    are_servers = database is not None or (is_same_image and both_serve)
    if not (are_servers or (is_same and not _are_siblings(one, other))):
        return WriterConflict.NONE
    names = volume_record_name(one, volume), volume_record_name(other, volume)
    ours, theirs = writable_mounts(one, names[0]), writable_mounts(other, names[1], slot, spec)
    if not ours or not theirs:
        return WriterConflict.NONE
    our_data, their_data = (our_kind.data, their_kind.data) if database else (None, None)
    if our_data and their_data:
        if our_data.mount in ours and their_data.mount in theirs:
            if our_data.path == their_data.path:
                return WriterConflict.TWINS
        elif _source(our_data.mount) != _source(their_data.mount):
            return WriterConflict.NONE  # like a primary and a standby that share an archive
    elif database is not None:
        data = our_data or their_data
        if data is None and all(map(_holds_settings, (*ours, *theirs))):
            return WriterConflict.NONE  # like brokers that share certificates, and lack `:ro`
        if data is not None and data.mount not in (*ours, *theirs):
            return WriterConflict.NONE  # one of them is known to have its data elsewhere
    is_same_target = not set(map(_place, ours)).isdisjoint(map(_place, theirs))
    is_alike = is_same_image and is_same_target
    own_targets = _own_targets(a, b)
    shares_data = any(_FOR_DATA.search(mount.target) for mount in (*ours, *theirs))
    # A setting that Shoal does not read may put each server's data into a volume of its own.
    may_be_apart = database is not None and not (our_data or their_data or shares_data)
    may_be_apart = may_be_apart and any(map(_may_hold_data, own_targets))
    if is_alike and not is_bind_record_name(volume) and not may_be_apart:
        return WriterConflict.TWINS
    if own_targets:
        # Servers with their own data often share a directory of settings that only lacks `:ro`.
        has_own_data = any(map(_FOR_DATA.search, own_targets))
        return WriterConflict.NONE if has_own_data and not shares_data else WriterConflict.POSSIBLE
    # Only within a stack is it likely that one of them is the other by a new name.
    return WriterConflict.TWINS if is_alike and names[0] == names[1] else WriterConflict.POSSIBLE


def _kinds(
    one: Service, a: ContainerSpec, other: Service, b: ContainerSpec, *, is_same_image: bool
) -> tuple[ServiceKind, ServiceKind]:
    """Classify two services. The command of one can show what the image of both is."""

    def classify(service: Service, own: ContainerSpec, beside: ContainerSpec) -> ServiceKind:
        shown = service_kind.classify({}, beside)
        is_shown = is_same_image and shown.is_named_by_command and shown.is_database_server
        assumed = shown.database if is_shown and service_kind.runs_image_command(own) else None
        # What is known of the image of one holds for both, also before the other has a task.
        env = service.image_env or (one.image_env + other.image_env if is_same_image else ())
        image = service_kind.stored_settings(env)
        spec = service.spec
        kind = service_kind.classify(spec.labels, own, image, name=spec.name, assumed=assumed)
        # A sidecar with the database's env file and volume is no second server, so neither waits.
        may_be_sidecar = kind.is_presumed and not is_same_image
        if may_be_sidecar and (image is not None or _are_siblings(one, other)):
            return kind._replace(is_database_server=False)
        return kind

    return classify(one, a, b), classify(other, b, a)


def _holds_settings(mount: Mount) -> bool:
    return bool(_FOR_SETTINGS.search(mount.target)) and not _FOR_DATA.search(mount.target)


def _may_hold_data(target: str) -> bool:
    return not (_FOR_SETTINGS.search(target) or target.startswith("/var/log"))


def _are_siblings(one: Service, other: Service) -> bool:
    """Whether one file has had both services, in different roles. See `sibling_services.py`."""
    return service_stack(one.spec) == service_stack(other.spec) and any(
        consumer_name(a) in extensions.parse_stored(b.spec).volumes_with.split(",")
        for a, b in ((one, other), (other, one))
    )


def has_database_on_volume(service: Service, volume: str) -> bool:
    """Whether `service` runs a known database server with its data in `volume`."""
    data = service_kind.classify_service(service).data
    return data is not None and data.mount in writable_mounts(
        service, volume_record_name(service, volume)
    )


def is_server_on_volume(service: Service, volume: str) -> bool:
    """Whether `service` is stateful and may have its data in `volume`, which takes one writer."""
    data_mounts = service_kind.classify_service(service).data_mounts
    return any(mount in data_mounts for mount in writable_mounts(service, volume))


def mounts_only_settings(service: Service, volume: str) -> bool:
    """Whether `service` has `volume` at usual paths of settings, where mounts often lack `:ro`."""
    return all(map(_holds_settings, writable_mounts(service, volume)))


def is_in_memory(service: Service, volume: str) -> bool:
    given = (mount.volume_options for mount in writable_mounts(service, volume))
    drivers = (options.driver_config for options in given if options is not None)
    return any(driver is not None and driver.options.get("type") == "tmpfs" for driver in drivers)


def _source(mount: Mount) -> str:
    return mount.source.rstrip("/")


def _target(mount: Mount) -> str:
    return mount.target.rstrip("/")


def _place(mount: Mount) -> tuple[str, str]:
    """Return the target of `mount`, and the part of its source that appears there."""
    subpath = mount.volume_options.subpath if mount.volume_options else ""
    return _target(mount), posixpath.normpath(subpath)


def _own_targets(a: ContainerSpec, b: ContainerSpec) -> list[str]:
    """Return the paths at which both containers write, but to different volumes or directories."""
    ours, theirs = ({_target(m): _source(m) for m in c.mounts if not m.read_only} for c in (a, b))
    return [target for target, source in ours.items() if theirs.get(target, source) != source]


def image_repo_and_digest(image: str) -> set[str]:
    """Return the repository of `image`, and its digest: built images have their service's name."""
    name, _, digest = image.partition("@")
    directory, slash, last = name.rpartition("/")
    repository = f"{directory}{slash}{last.partition(':')[0]}"
    return {repository.removeprefix("docker.io/").removeprefix("library/"), digest} - {""}


def may_write_together(record: VolumeRecord, one: Service, other: Service) -> bool:
    return allows_multiple_writers(one, other) or {consumer_name(one), consumer_name(other)} <= set(
        record.together
    )


def allows_multiple_writers(*services: Service) -> bool:
    """Whether one of `services` has the label that allows several writers."""
    return any(extensions.parse_stored(one.spec).volumes == SHARED for one in services)


def duplicate_services(volume: str, service: Service, others: Iterable[Service]) -> list[Service]:
    """Return those of `others` that run the program of `service` on `volume` without leave."""
    return [
        o
        for o in others
        if are_duplicate_services(volume, service, o) and not allows_multiple_writers(service, o)
    ]
