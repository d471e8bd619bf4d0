"""Warns of the files that a new or changed service will lack, or wait for."""

from collections.abc import Iterator

from common.model.node import Node
from common.model.service import Service
from common.model.task import Task, TaskState
from common.model.volume import CopyState, VolumeRecord, is_path
from common.protocol.problem import Problem
from manager.queries import nodes
from manager.specs import local_volumes
from manager.specs.local_volumes import PER_NODE
from manager.store.view import View
from manager.volume_rules import hazards, homes, records, sharing, users
from manager.volume_rules.nodes import names_of
from manager.volume_rules.remedies import SHOWN_MAX, allow_twin, label, set_home
from manager.volume_rules.sharing import Sharing


def warnings(view: View, service: Service) -> list[str]:
    """Return the warnings for the user who has just created or changed `service`."""
    if users.is_visitor(service.spec):  # the cluster puts it next to the files
        return []
    found = [*hazards.lasting(view, service), *_of_change(view, service)][: 2 * SHOWN_MAX]
    return [f"{service.spec.name} {one.text}; {one.remedy!s}" for one in found]


def _of_change(view: View, service: Service) -> Iterator[Problem]:
    """Yield what the next tasks of `service` will lack, or wait for."""
    if not users.is_active(service) and not service.spec.mode.is_job:
        return
    spec = service.spec.task_template
    for record in records.of_service(view, service):
        volume, others = record.id, users.services_of(view, record.id)
        near = (o for o in others if users.is_active(o) and not sharing.are_apart(view, spec, o))
        for twin in users.twins_of(volume, service, near)[:1]:
            is_first = any(users.name_of(service) in copy.users for copy in record.copies)
            is_second = any(users.name_of(twin) in copy.users for copy in record.copies)
            if not users.may_write_together(record, service, twin) and (is_second or not is_first):
                yield Problem.for_service(
                    service, homes.second_writer_reason(twin, volume), allow_twin(service, twin)
                )
        yield from _of_sharing(view, service, record, [o for o in others if o.id != service.id])
        files = [c for c in records.existing(record) if c.state is not CopyState.OLD]
        own = [copy for copy in files if users.name_of(service) in copy.users]
        home = [copy for copy in own or files if copy.node_id == record.home]
        is_each = sharing.of(view, service, record) is Sharing.EACH
        files = (own if is_each else home) or own or home or files
        is_bound = sharing.of(view, service, record) is not Sharing.EACH
        # A global service, too, may be a database that a constraint keeps on one node.
        before = service.previous_spec.task_template if service.previous_spec else spec
        is_bound |= any(nodes.fits(view, c.node_id, before) for c in files)
        is_out_of_reach = files and not any(nodes.fits(view, c.node_id, spec) for c in files)
        if (
            is_bound
            and is_out_of_reach
            and not (record.is_path and homes.is_of_others(view, service, record))
        ):
            yield Problem.for_service(
                service,
                f"starts without the files of volume {volume}, because its constraints exclude "
                + names_of(files[:SHOWN_MAX]),
                "if it needs them, change the constraints",
            )
    yield from _of_first_start(view, service)
    yield from _of_new_names(view, service)
    yield from _of_directories(view, service)
    yield from _of_other_owners(view, service)


def _of_first_start(view: View, service: Service) -> Iterator[Problem]:
    """Yield which part of a split volume the first replica will lack, unless it runs already."""
    tasks = list(filter(nodes.was_on_node, view.find(Task, slot=(service.id, 1))))
    for at in homes.locate_all(view, service, 1):
        record = records.get(view, at.volume)
        marked = [copy for copy in record.having(CopyState.FOUND) if copy.generation]
        split = (hazards.split_copies(view, record) or marked) if at.node_id else []
        rest = [copy for copy in split if copy.node_id != at.node_id and not copy.is_missing]
        has_run = any(
            t.node_id == at.node_id and t.status.state >= TaskState.RUNNING for t in tasks
        )
        is_common = is_path(at.volume) and len(users.services_of(view, at.volume)) > 1
        if rest and len(split) > 1 and not has_run and not is_common:
            yield Problem.for_service(
                service,
                f"starts without the files of volume {at.volume} on {names_of(rest[:SHOWN_MAX])}, "
                f"and with those on {at.hostname}",
                "if it needs the others: " + set_home(view, at.volume, rest[0].node_id),
            )


def _of_other_owners(view: View, service: Service) -> Iterator[Problem]:
    """Yield a problem if another stack or service has files in a directory of `service`."""
    for name in local_volumes.paths_of(service):
        record, spec = records.get(view, name), service.spec.task_template
        twins = dict(homes.in_the_way(view, service, record))
        twins = {id: twin for id, twin in twins.items() if users.named_by(twin, name) != name}
        if twins and (places := hazards.likely_nodes(view, service)) and places <= twins.keys():
            twin = twins[min(places)]
            yield Problem.for_service(
                service, homes.second_writer_reason(twin, name), allow_twin(service, twin)
            )
            continue
        if records.existing(record) or homes.inherited(view, record, spec):
            continue
        for other in records.of_other_owners(view, record)[:1]:
            owner, _, path = other.id.partition(":")
            is_used = bool(users.services_of(view, other.id, removed=True))
            # The scheduler may have placed its first task by now.
            if is_used or other.home != record.home:
                yield Problem.for_service(
                    service,
                    f"mounts {path}, where {owner} has files on {names_of(records.existing(other))}"
                    ": on another node it starts without them"
                    + (", and there it waits" if twins else ", and there it is a second writer")
                    * is_used,
                    f"if it needs them, {f'remove {owner} first, or ' * is_used}constrain it to "
                    "that node",
                )


def _of_directories(view: View, service: Service) -> Iterator[Problem]:
    """Yield a problem if tasks of a stack write to one path, but may run on different nodes.

    It does not last, because many such mounts have settings, and only lack `:ro`.
    """
    if not users.stack_of(service.spec) or hazards.has_own_files(service):
        return
    bound = sharing.with_homes(view, service, local_volumes.slots_of(service)[-1])
    if any(
        not is_path(name) and not records.is_elsewhere(records.get(view, name)) for name in bound
    ):
        bound = []  # its volumes decide
    for name in local_volumes.paths_of(service):
        all_ = users.services_of(view, name)
        if name in bound or sharing.of(view, service, records.get(view, name)) is Sharing.UNSAID:
            continue  # `hazards.py` speaks of the second
        if len(all_) < 2 and local_volumes.most_tasks(service) <= 1:
            continue
        specs = [one.spec.task_template for one in all_]
        if sum(any(nodes.fits(view, n.id, spec) for spec in specs) for n in view.all(Node)) > 1:
            others = sorted(one.spec.name for one in all_ if one.id != service.id)
            yield Problem.for_service(
                service,
                f"writes to the directory {name.partition(':')[2]}, which is another one on each "
                f"node, so it may not share the files with {(*others, 'its other replicas')[0]}",
                "to share them, use a named volume; or, if it only reads them, add :ro; or, if "
                "each node may have its own files: " + label(service, PER_NODE),
            )
            return


def _of_sharing(
    view: View, service: Service, record: VolumeRecord, others: list[Service]
) -> Iterator[Problem]:
    kind, volume = sharing.of(view, service, record), record.id
    if sharing.label_of(service) or record.is_path or len(hazards.split_copies(view, record)) > 1:
        return
    if records.is_elsewhere(record) or not (others or records.in_use(view, record)):
        return
    if kind is Sharing.EACH or any(
        sharing.are_apart(view, service.spec.task_template, o) for o in others
    ):
        why = sharing.spread_by(view, service, others) or "its replicas"
        whose = f" with {others[0].spec.name}" if others else ""
        yield Problem.for_service(
            service,
            f"does not share the files of volume {volume}{whose}: because of {why}, it runs on "
            "nodes that have a volume of their own",
            "if that is meant: " + label(service, PER_NODE),
        )
    elif kind is Sharing.ONE and sharing.sharers(view, service, volume):
        before = service.previous_spec
        was_one = before is None or local_volumes.most_tasks(Service(id="", spec=before)) <= 1
        if was_one and hazards.has_several_writers(service, volume) and records.existing(record):
            yield Problem.for_service(
                service, hazards.SEVERAL_WRITERS + volume, "run a database with one replica"
            )


def _of_new_names(view: View, service: Service) -> Iterator[Problem]:
    """Yield a problem for each path at which the spec before had another volume."""
    if service.previous_spec is None:
        return
    before = Service(id=service.id, spec=service.previous_spec)
    now = local_volumes.by_target(service)
    for target, name in local_volumes.by_target(before).items():
        old, new = records.get(view, name), now.get(target, "")
        own = [c for c in records.existing(old) if users.name_of(service) in c.users]
        if own and name not in now.values() and new:
            yield Problem.for_service(
                service,
                f"gets volume {new} at {target}, without the files of {name}, which stay on "
                f"{names_of(own[:SHOWN_MAX])}",
                "if it needs them, use the old name",
            )
