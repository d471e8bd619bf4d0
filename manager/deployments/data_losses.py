"""Finds the data that services would start without after a deployment, as after a rename.

Nothing tells a rename from a removal beside an addition. So each volume with data that loses its
last user counts, if an empty one appears for it.
"""

import functools
import itertools
from collections.abc import Iterable, Iterator, Mapping

from msgspec.structs import replace

from common.compose.renamed_volumes import RENAMED_VOLUMES, encode_renames
from common.errors import Conflict
from common.model.deployment import FAILED, Deployment, Loss
from common.model.service import Service, ServiceSpec
from common.model.stack import Stack, StackSpec
from common.model.task import Task, TaskState
from common.model.volume import CopyState, VolumeRecord
from manager.deployments import chosen_volumes, contents, history
from manager.deployments.data_loss_texts import DataLossTexts
from manager.deployments.data_mounts import (
    Database,
    DataMount,
    StackData,
    describe_stack_data,
    read_renames,
)
from manager.queries import nodes
from manager.queries.stacks import stack_objects
from manager.specs import local_volumes
from manager.specs.outdated_tasks import as_written, constraints
from manager.store.view import View
from manager.volume_rules import consumers, records


def find(view: View, spec: StackSpec, *, prune: bool, is_rollback: bool) -> list[Loss]:
    """Return a loss for each volume whose data a service would lack."""
    comparison = _Comparison(view, spec, prune=prune)
    losses: dict[str, Loss] = {}
    for loss in (
        *comparison.replaced_volumes(),
        *(() if is_rollback else comparison.earlier_volumes()),
        *comparison.moved_databases(is_rollback=is_rollback),
        *comparison.swapped_state(is_rollback=is_rollback),
        *comparison.volumes_left_earlier(),
        *comparison.excluded_homes(),
        *(() if is_rollback else comparison.ignored_options()),
    ):
        losses.setdefault(loss.subject, loss)
    if is_rollback:  # it has no flags, and no compose file to change
        keep = "to keep the data, deploy that version's files with the present volumes instead"
        return [replace(loss, keep=keep) for loss in losses.values()]
    return list(losses.values())


def check_service_rollback(view: View, service: Service, spec: StackSpec) -> None:
    """Raise Conflict if `service` has served with a database that its earlier `spec` lacks."""
    status = service.update_status
    if status is not None and status.state in ("updating", "paused"):
        return
    for old in _Comparison(view, spec, prune=False).state_left_by_rollback():
        if old.service == service.spec.name:
            raise Conflict(
                f"service {old.service} would go on without its data in volume {old.record}, so "
                f"nothing was changed; to go back anyway: shoal stack rollback {spec.name}"
            )


def check_automatic_rollback(view: View, spec: StackSpec, number: int = 0) -> None:
    """Raise Conflict if `spec` takes a volume from a database that had it before the failure.

    The sender has asked to undo the failed deployment, but not an earlier one that it skips.
    `number` is that of the target; 0 stands for the last good deployment.
    """
    deployments = history.list_deployments(view, spec.name)
    staying = [service.name for service in spec.left_out or ()]
    target = history.rollback_target(deployments, spec.name, number, staying)
    skipped = [one for one in deployments[1:] if one.number > target.number]
    after = replace(spec, services=(*spec.services, *(spec.left_out or ())))
    for old in _Comparison(view, after, prune=True).state_left_by_rollback():
        if any(_has_served_with(deployment, old) for deployment in skipped):
            raise Conflict(
                f"{old.service} would go on without its data in volume {old.record}; to go back "
                f"anyway: {history.way_back(target, is_named=bool(number))}"
            )


def _has_served_with(deployment: Deployment, mount: DataMount) -> bool:
    if not any(step.name == mount.service and step.is_ready for step in deployment.steps):
        return False
    stack = contents.unpack(deployment).stack
    mounts = describe_stack_data(stack.services, stack.labels).mounts
    return any((one.service, one.place) == (mount.service, mount.place) for one in mounts)


def warnings(view: View, spec: StackSpec) -> list[str]:
    """Name the volumes with data that services leave, because a variable has chosen others."""
    pairs = chosen_volumes.replaced(view, spec).items()
    if not pairs:
        return []
    serving = describe_stack_data(_serving_specs(view, spec.name), {}).mounts
    mounted = {(mount.service, mount.source) for mount in serving}
    texts = (
        f"{new.service} gets the volume {new.source} at {new.target}; {old.source} keeps its "
        f"files, and `shoal stack rollback {spec.name}` mounts it again"
        for old, new in pairs
        if (old.service, old.source) in mounted and holds_data(view, old)
    )
    return list(dict.fromkeys(texts))


def carry_renames(view: View, spec: StackSpec) -> StackSpec:
    """Return the `spec` of a rollback with the later renames, for the next deployment."""
    mounts = describe_stack_data(spec.services, spec.labels).mounts
    names = {mount.source for mount in mounts} | {mount.path for mount in mounts}
    present = read_renames(_stored_labels(view, spec.name))
    later = {key: rename for key, rename in present.items() if key not in names}
    if not later:
        return spec
    label = encode_renames(later | read_renames(spec.labels))
    return replace(spec, labels=spec.labels | {RENAMED_VOLUMES: label})


def _stored_labels(view: View, stack: str) -> Mapping[str, str]:
    return next((stored.spec.labels for stored in view.find(Stack, name=stack)), {})


def _serving_specs(view: View, stack: str) -> list[ServiceSpec]:
    """Return the specs of a stack. After a failed deployment, earlier tasks may still serve."""
    services = stack_objects(view, stack, Service)
    if [last.state for last in history.list_deployments(view, stack)[:1]] != [FAILED]:
        return [service.spec for service in services]
    specs = []
    for service in services:
        tasks = view.find(Task, service_id=service.id)
        running = [task for task in tasks if _serves(service, task)]
        oldest = min(running, key=lambda task: task.created_at, default=None)
        if oldest is None:
            specs.append(service.spec)
        else:
            specs.append(replace(service.spec, task_template=oldest.spec))
    return specs


def _serves(service: Service, task: Task) -> bool:
    """Whether `task` runs, or has done so until its service was stopped."""
    if service.stopped_at is not None and task.was_stopped:
        return task.updated_at >= service.stopped_at
    return task.desired_state.to_run and task.status.state is TaskState.RUNNING


def _with_kept_volumes(view: View, specs: Iterable[ServiceSpec]) -> tuple[ServiceSpec, ...]:
    """Mount the kept volumes of stateful services. Others may never have used their image's."""

    def complete(spec: ServiceSpec) -> ServiceSpec:
        deployed = next(iter(view.find(Service, name=spec.name)), None)
        if deployed is None or not deployed.anonymous_volumes:
            return spec
        if local_volumes.is_stateful(deployed) and not local_volumes.may_be_cache(deployed.spec):
            return local_volumes.with_kept_volumes(spec, deployed)
        return replace(spec, task_template=as_written(spec.task_template, deployed))

    return tuple(map(complete, specs))


class _Comparison:
    """The mounts of a stack before and after a deployment."""

    def __init__(self, view: View, spec: StackSpec, *, prune: bool) -> None:
        self._view = view
        self._stack = spec.name
        labels = _stored_labels(view, spec.name)
        deployed = _with_kept_volumes(view, _serving_specs(view, spec.name))
        spec = replace(spec, services=_with_kept_volumes(view, spec.services))
        self._deployed = {service.name: service for service in deployed}
        self._given = {service.name: service for service in spec.services}
        unpruned = [one for one in deployed if not prune and one.name not in self._given]
        self._before = describe_stack_data(deployed, labels)
        self._after = describe_stack_data([*spec.services, *unpruned], spec.labels)
        self._texts = DataLossTexts(view, spec.name, labels, self._after)
        # A command that does not know the label mounts these in place of the renamed volumes.
        self._forgotten = read_renames(labels).keys() - read_renames(spec.labels).keys()
        self._left_by_choice = {(m.service, m.source) for m in chosen_volumes.replaced(view, spec)}
        places = {mount.place for mount in self._before.mounts}
        self._fresh = [
            mount
            for mount in self._after.mounts
            if mount.record and mount.is_writable
            if mount.place not in places and self._is_empty_volume(mount)
        ]

    @functools.cached_property
    def _deployments(self) -> list[tuple[bool, StackData]]:
        """For each stored deployment whether it has served, and its mounts; newest first."""
        described = []
        for deployment in history.list_deployments(self._view, self._stack):
            stack = contents.unpack(deployment).stack
            described.append(
                (deployment.has_served, describe_stack_data(stack.services, stack.labels))
            )
        return described

    @property
    def _history(self) -> list[StackData]:
        return [self._before, *(data for _, data in self._deployments)]

    def replaced_volumes(self) -> Iterator[Loss]:
        """Yield the deployed volumes that give way to empty ones."""
        unclaimed = list(self._fresh)
        unused: dict[object, DataMount] = {}
        settled = set()
        staying = {(mount.service, mount.target, mount.place) for mount in self._after.mounts}
        changed = (m for m in self._before.mounts if (m.service, m.target, m.place) not in staying)
        for old in filter(self._holds_data, changed):
            new = self._find_successor(old)
            if new is None and self._loses_last_user(old):
                unused.setdefault(old.place, old)
            elif new is not None and new.place != old.place:
                settled.add(old.place)
                unclaimed = [mount for mount in unclaimed if mount.place != new.place]
                if self._lacks_files(old, new):
                    yield self._texts.replaced(old, new)
        pairs = [
            (old, new)
            for old in unused.values()
            for new in (*unclaimed, *self._temporary_within(old))
        ]
        taken = set()
        for old, new in sorted(pairs, key=lambda pair: _likeness(*pair), reverse=True):
            is_merged = new.service == old.service and new.overlaps_target(old)
            if old.place in settled or (new.place in taken and not is_merged):
                continue
            yield self._texts.replaced(old, new, is_taken=new.place in taken)
            settled.add(old.place)
            if new.record:
                taken.add(new.place)

    def earlier_volumes(self) -> Iterator[Loss]:
        """Yield the deployed volumes that give way to earlier ones, as from an old checkout."""
        places = {mount.place for mount in self._before.mounts}
        returning = [
            new
            for new in self._after.mounts
            if new.record and new.is_writable and new.place not in places
        ]
        if not returning:
            return
        known = {mount.place for data in self._history for mount in data.mounts}
        for old in filter(self._holds_data, self._before.mounts):
            successors = [
                new for new in returning if new.place in known and _is_same_program(old, new)
            ]
            if successors and self._loses_last_user(old):
                yield self._texts.replaced(
                    old, max(successors, key=lambda new: _likeness(old, new))
                )

    def moved_databases(self, *, is_rollback: bool) -> Iterator[Loss]:
        """Yield the data that a database leaves, also for another directory of the same volume."""
        for mount, new in self._moved_databases(is_rollback=is_rollback):
            yield self._texts.moved_database(mount, new)

    def _moved_databases(self, *, is_rollback: bool) -> Iterator[tuple[DataMount, Database]]:
        for old in self._before.databases:
            if old.mount is None or not self._holds_data(old.mount):
                continue
            # It is no comfort that another service gets the files: clients know this one's name.
            successors = [new for new in self._after.databases if self._is_same_server(old, new)]
            if any(new.place == old.place for new in successors):
                continue
            for new in successors:
                if is_rollback or self._leaves_data(old, new):
                    yield old.mount, new

    def swapped_state(self, *, is_rollback: bool) -> Iterator[Loss]:
        """Yield the data that any stateful service leaves for a volume of an earlier deployment."""
        for old, new in self._swapped_state():
            earlier = (mount for data in self._history for mount in data.mounts)
            if is_rollback or any(mount.place == new.place for mount in earlier):
                yield self._texts.replaced(old, new)

    def _swapped_state(self) -> Iterator[tuple[DataMount, DataMount]]:
        for old in self._before.mounts:
            if not old.is_state or not self._holds_data(old):
                continue
            if any(one.place == old.place for one in self._keeping_databases(old)):
                continue
            new = self._find_successor(old)
            if new is not None and new.record and new.place != old.place:
                yield old, new

    def _keeping_databases(self, old: DataMount) -> Iterator[DataMount]:
        """Yield the mounts in which the service of `old` is known to have its database later."""
        found = (new.mount for new in self._after.databases if new.service == old.service)
        return filter(None, found)

    def state_left_by_rollback(self) -> Iterator[DataMount]:
        """Yield the mounts whose data a stateful service would lack."""
        yield from (old for old, _ in self._moved_databases(is_rollback=True))
        yield from (old for old, _ in self._swapped_state())

    def excluded_homes(self) -> Iterator[Loss]:
        """Yield the volumes whose nodes a new constraint excludes, unless that is refused anyway.

        Users copy the directory of a bind mount themselves, which no node reports.
        """
        staying = {(mount.service, mount.place) for mount in self._after.mounts}
        for old in self._before.mounts:
            if old.is_bind or (old.service, old.place) not in staying:
                continue
            before, after = self._deployed[old.service], self._given.get(old.service)
            if after is None or constraints(after.task_template) == constraints(
                before.task_template
            ):
                continue
            is_per_node = local_volumes.is_on_each_node(Service(id="", spec=after), old.record)
            if old.driver or not self._holds_data(old) or (is_per_node and not old.is_state):
                continue
            if self._reaches_files(before, old) and not self._reaches_files(after, old):
                yield self._texts.excluded(old)

    def ignored_options(self) -> Iterator[Loss]:
        """Yield the volumes that get options or a driver: tasks would not stay with them."""
        mounted = {(new.service, new.record) for new in self._after.mounts if new.driver}
        for old in self._before.mounts:
            is_changed = old.driver is None and (old.service, old.record) in mounted
            if is_changed and self._holds_data(old):
                yield self._texts.ignored_options(old)

    def _reaches_files(self, spec: ServiceSpec, mount: DataMount) -> bool:
        copies = records.existing_copies(records.get(self._view, mount.record))
        return any(
            nodes.constraints_allow(self._view, copy.node_id, spec.task_template) for copy in copies
        )

    def volumes_left_earlier(self) -> Iterator[Loss]:
        """Yield the volumes that lost their service earlier, which now returns with empty ones."""
        claimed = set()
        for new in self._fresh:
            left = [old for old in self._left_for(new) if old.place not in claimed]
            if left:
                old = max(left, key=functools.partial(_likeness, new))
                claimed.add(old.place)
                yield self._texts.replaced(old, new)
        if not self._before.services:
            yield from self._volumes_of_removed_stack()

    def _left_for(self, new: DataMount) -> Iterator[DataMount]:
        """Yield the unused volumes that had the role of `new`, and have got no successor yet."""
        for later, earlier in itertools.pairwise(self._history):
            places = {mount.place for mount in earlier.mounts}
            if any(_is_same_role(m, new) and m.place not in places for m in later.mounts):
                return
            for old in earlier.mounts:
                if (
                    _is_same_role(old, new)
                    and self._holds_data(old)
                    and self._is_unused(old.record)
                ):
                    yield old

    def _volumes_of_removed_stack(self) -> Iterator[Loss]:
        """Find losses from the recorded users of volumes.

        The history of a removed stack cannot be used, because not every caller may read it.
        """
        unused = [
            record
            for record in (records.list_all(self._view) if self._fresh else ())
            if not record.is_bind_mount and _has_files(self._view, record)
            if self._is_unused(record.id) and not record.anonymous_path
        ]
        for new in self._fresh:
            for record in unused:
                if any(new.service.lower() in copy.users for copy in record.copies):
                    old = DataMount(new.service, new.images, new.target, record.id, record.id)
                    unused.remove(record)
                    yield self._texts.replaced(old, new)
                    break

    def _find_successor(self, old: DataMount) -> DataMount | None:
        """Return what the service of `old` gets at the same path, also under a new name."""
        is_gone = old.service not in self._after.services
        successors = [
            new
            for new in self._after.mounts
            if _is_same_role(old, new)
            if new.service == old.service or (is_gone and new.service not in self._before.services)
        ]
        return max(successors, key=lambda new: new.place == old.place, default=None)

    def _lacks_files(self, old: DataMount, new: DataMount) -> bool:
        if not new.record:
            return not new.path or new.path != old.path  # the same path: chosen with --path
        if self._is_empty_volume(new):
            return True
        # Nodes do not report what is within a volume, so only an earlier mount shows its data.
        is_part = bool(new.subpath.parts) or new.record == old.record
        earlier = (mount for data in self._history for mount in data.mounts)
        return is_part and all(mount.place != new.place for mount in earlier)

    def _temporary_within(self, old: DataMount) -> list[DataMount]:
        """Return the new mounts that take the place of `old`, and keep no files."""
        return [
            new
            for new in self._after.mounts
            if not new.record and new.service == old.service and new.overlaps_target(old)
            if all((m.service, m.target) != (new.service, new.target) for m in self._before.mounts)
        ]

    def _loses_last_user(self, old: DataMount) -> bool:
        return not any(
            new.shares_files(old) and (new.is_writable or new.service == old.service)
            for new in self._after.mounts
        )

    def _is_same_server(self, old: Database, new: Database) -> bool:
        is_renamed = (
            old.service not in self._after.services and new.service not in self._before.services
        )
        if old.kind != new.kind:  # another server may read the same files
            return old.service == new.service and old.place[0] != new.place[0]
        return old.service == new.service or is_renamed

    def _leaves_data(self, old: Database, new: Database) -> bool:
        """Whether `new` gets no volume, or other files, as an old checkout would bring back."""
        if new.mount is None:
            return old.service == new.service or any(
                mount.service == new.service and mount.record == old.place[0]
                for mount in self._after.mounts
            )
        return True

    def _holds_data(self, mount: DataMount) -> bool:
        is_left = (mount.service, mount.source) in self._left_by_choice
        return not is_left and holds_data(self._view, mount)

    def _is_empty_volume(self, mount: DataMount) -> bool:
        if mount.source in self._forgotten or self._is_left_by_failure(mount.record):
            return True
        record = records.get(self._view, mount.record)
        if record.copies_in_state(CopyState.MOUNTED) or _has_files(self._view, record):
            return False
        return not records.list_for_other_owners(self._view, record)

    def _is_left_by_failure(self, volume: str) -> bool:
        """Whether only failed deployments had `volume`, so that it never replaced the old one."""
        served = {
            has_served
            for has_served, data in self._deployments
            if any(mount.record == volume for mount in data.mounts)
        }
        is_left = all(mount.record != volume for mount in self._before.mounts)
        return is_left and served == {False}

    def _is_unused(self, volume: str) -> bool:
        """Whether no service mounts `volume`, neither now nor after the deployment."""
        is_wanted = any(mount.record == volume for mount in self._after.mounts)
        return not is_wanted and not consumers.services_mounting(self._view, volume)


def holds_data(view: View, mount: DataMount) -> bool:
    """Say whether the volume of `mount` has files that its service needs."""
    if not mount.record or not mount.is_writable or mount.is_cache:
        return False
    record = records.get(view, mount.record)
    if mount.driver is None:
        return _has_files(view, record)
    # With a device, the files are found under any name.
    return "device" not in mount.driver.options and bool(record.copies)


def _has_files(view: View, record: VolumeRecord) -> bool:
    """Whether a node has the volume, or has got a task with it and may not have said so yet."""
    copies = [*records.existing_copies(record), *records.copies_in_use(view, record)]
    return any(not copy.is_lost for copy in copies)


def _is_same_role(old: DataMount, new: DataMount) -> bool:
    return _is_same_program(old, new) and old.target == new.target


def _is_same_program(old: DataMount, new: DataMount) -> bool:
    return old.service == new.service or not old.images.isdisjoint(new.images)


def _likeness(old: DataMount, new: DataMount) -> tuple[bool, ...]:
    """Rank the empty volumes that may be `old` under a new name."""
    return (
        old.service == new.service and old.overlaps_target(new),
        old.target == new.target,
        old.service == new.service,
        not old.images.isdisjoint(new.images),
        old.overlaps_target(new),
        old.target.name == new.target.name,
    )
