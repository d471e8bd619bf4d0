"""Chooses a new machine for each lost node, and lets labels and constraints follow. Does no I/O.

All volumes of a lost node go to one machine, its successor. So services that were together stay
together.
"""

import re
from collections.abc import Collection, Iterator, Sequence
from functools import partial

from msgspec.structs import replace

from common.model.cluster import Cluster
from common.model.deployment import Deployment
from common.model.node import Node, Role
from common.model.service import Service, ServiceSpec
from common.model.task import Task, TaskSpec
from common.model.volume import CopyState
from manager.ca import revocation
from manager.deployments import contents
from manager.queries.nodes import hostname_or_id
from manager.specs import constraint, defaults, extensions, revisions
from manager.specs.outdated_tasks import constraints
from manager.store.view import Tx, View
from manager.volume_rules import consumers, records, sharing

_KEYS = ("node.id", "node.hostname", "node.ip")
_NAMING = re.compile(r"(\s*(node\.\w+)\s*(==|!=|\s(?:not)?in\s*\())([^)]*)(\)?\s*)", re.IGNORECASE)


class ConstraintRewriter:
    """Rewrites the constraints that name lost nodes by id, host name or address."""

    def __init__(self, pairs: Sequence[tuple[Node, Node]], remaining: Collection[Node]) -> None:
        """`pairs` has lost nodes with their successors, and `remaining` all other nodes."""
        taken = {(key, _value(key, node).lower()) for key in _KEYS for node in remaining}
        self._new: dict[tuple[str, str], tuple[str, bool]] = {}
        for lost, new in pairs:
            is_alone = all(
                hostname_or_id(o) == hostname_or_id(lost) for o, n in pairs if n.id == new.id
            )
            for key in _KEYS:
                if (old := (key, _value(key, lost).lower()))[1] and old not in taken:
                    self._new[old] = _value(key, new), is_alone

    def rewrite(self, text: str) -> str:
        if (found := _NAMING.fullmatch(text)) is None:
            return text
        start, key, sign, values, end = found.groups()
        # A machine that stands for several nodes must take the services of each.
        excludes = sign.strip().lower().startswith(("!=", "notin"))

        def follow(value: str) -> str:
            new, is_alone = self._new.get((key.lower(), value.strip().lower()), ("", False))
            return (
                value.replace(value.strip(), new) if new and (is_alone or not excludes) else value
            )

        return f"{start}{','.join(map(follow, values.split(',')))}{end}"

    def rewrite_task(self, spec: TaskSpec) -> TaskSpec:
        texts = tuple(map(self.rewrite, constraints(spec)))
        if spec.placement is None or texts == constraints(spec):
            return spec
        return replace(spec, placement=replace(spec.placement, constraints=texts))

    def rewrite_service(self, spec: ServiceSpec) -> ServiceSpec:
        return replace(spec, task_template=self.rewrite_task(spec.task_template))


def _value(key: str, node: Node) -> str:
    return constraint.node_attribute(key, node) or ""


def choose_replacements(view: View, lost: Sequence[Node], new: Sequence[Node]) -> dict[str, str]:
    """Return the id of one of the `new` nodes for each id of a `lost` one.

    A machine with the same host name comes first. The others are chosen so that as few services as
    possible cannot run there, and then so that they share the work.
    """
    by_name = {hostname_or_id(node).lower(): node for node in new}
    pairs = [
        (one, by_name[name]) for one in lost if (name := hostname_or_id(one).lower()) in by_name
    ]
    earlier = [node for node in view.all(Node) if node not in new]
    tied = {one.id: _tied_to(view, one, earlier) for one in lost}
    remaining = [node for node in view.all(Node) if node.id not in tied]

    def cost(one: Node, to: Node) -> tuple[int, int, bool, bool, int]:
        there = [other for other, node in pairs if node.id == to.id]
        services = [service for other in there for service in tied[other.id]]
        renaming, labelled = (
            ConstraintRewriter([*pairs, (one, to)], remaining),
            inherit_labels(to, [*there, one]),
        )
        unfit = sum(
            not constraint.are_satisfied(
                constraints(renaming.rewrite_task(service.spec.task_template)), labelled
            )
            for service in tied[one.id]
        )
        clashes = sum(_clash(view, a, b) for a in tied[one.id] for b in services)
        is_alike = _was_manager(view, one) == (to.spec.role is Role.MANAGER)
        is_same_arch = one.description.platform == to.description.platform
        return unfit + clashes, len(services), bool(there), not is_same_arch, not is_alike

    def urgency(one: Node) -> tuple[bool, int, int, str]:
        choices = sum(not cost(one, to)[0] for to in new)
        return not tied[one.id], choices, -len(tied[one.id]), hostname_or_id(one)

    for one in sorted(
        (one for one in lost if hostname_or_id(one).lower() not in by_name), key=urgency
    ):
        best = min(new, key=partial(cost, one))  # it depends on the choices so far
        pairs.append((one, best))
    return {one.id: to.id for one, to in pairs}


def _was_manager(view: View, node: Node) -> bool:
    return any(revocation.was_manager(cluster, node.id) for cluster in view.all(Cluster))


def _tied_to(view: View, node: Node, earlier: Sequence[Node]) -> list[Service]:
    """Return the services that need `node` for its files, or that no other `earlier` one suited."""
    names = {
        user
        for record in records.list_on_node(view, node.id)
        for copy in record.copies_in_state(CopyState.USED)
        if copy.node_id == node.id
        for user in copy.users
    }

    def is_only_node(texts: Sequence[str]) -> bool:
        others = (other for other in earlier if other.id != node.id)
        return constraint.are_satisfied(texts, node) and not any(
            constraint.are_satisfied(texts, n) for n in others
        )

    return [
        service
        for service in view.find(Service)
        if consumers.consumer_name(service) in names
        or ((texts := constraints(service.spec.task_template)) and is_only_node(texts))
    ]


def _clash(view: View, one: Service, other: Service) -> bool:
    """Whether two services, or two replicas of one, cannot run on the same node."""
    if one.id == other.id:
        return bool(sharing.colocation_blocker(view, one, ()))
    ours, theirs = (
        {(p.protocol, p.published_port) for p in defaults.host_ports(s.spec) if p.published_port}
        for s in (one, other)
    )
    return bool(ours & theirs) or _avoids(one, other) or _avoids(other, one)


def _avoids(one: Service, other: Service) -> bool:
    rules = extensions.parse_stored(one.spec).apart
    return any(
        consumers.consumer_name(other) in extensions.candidate_service_names(one.spec, w.name)
        for w in rules
    )


def inherit_labels(new: Node, lost: Sequence[Node]) -> Node:
    """Return `new` with the labels of the `lost` nodes. Of two values, the first one stays."""
    labels = {
        key: value for one in reversed([new, *lost]) for key, value in one.spec.labels.items()
    }
    return replace(new, spec=replace(new.spec, labels=labels))


def placement_notes(
    view: View, pairs: Sequence[tuple[Node, Node]], renaming: ConstraintRewriter
) -> Iterator[str]:
    """Yield what the user has to know of labels and constraints. The labels have been copied."""
    for lost, new in pairs:
        for key, value in sorted(lost.spec.labels.items()):
            if (own := new.spec.labels.get(key)) != value:
                yield (
                    f"{hostname_or_id(new)} has the label {key}={own}; {hostname_or_id(lost)} "
                    f"had {key}={value}"
                )
        for key, value in sorted(lost.description.engine.labels.items()):
            if new.description.engine.labels.get(key) != value:
                yield (
                    f"{hostname_or_id(new)} lacks the engine label {key}={value} of "
                    f"{hostname_or_id(lost)}"
                )
    for service in view.find(Service):
        for text in (
            () if consumers.is_helper_job(service.spec) else constraints(service.spec.task_template)
        ):
            if (new_text := renaming.rewrite(text)) != text:
                yield (
                    f'{service.spec.name} now has the constraint "{new_text}" in place of "{text}"'
                    + "; change that in its compose file"
                    * bool(consumers.service_stack(service.spec))
                )


def retarget_service(tx: Tx, id: str, renaming: ConstraintRewriter, lost: Collection[str]) -> None:
    """Rewrite all specs of a service, and those of its tasks on the `lost` nodes.

    This makes no revision, because a running deployment would take that for a user's change. And
    if the tasks differed from the spec, commands that have completed would run again.
    """
    if (service := tx.get(Service, id)) is None:
        return
    before = service.previous_spec and renaming.rewrite_service(service.previous_spec)
    changed = revisions.map_previous_specs(service, renaming.rewrite_service)
    tx.put(replace(changed, spec=renaming.rewrite_service(service.spec), previous_spec=before))
    for task in tx.find(Task, service_id=id):
        if task.node_id in lost and not tx.is_full:
            tx.put(replace(task, spec=renaming.rewrite_task(task.spec)))


def retarget_deployment(tx: Tx, id: str, renaming: ConstraintRewriter) -> None:
    """Rewrite the specs that a deployment still has to apply, or that a rollback would get."""
    if (deployment := tx.get(Deployment, id)) is None or not deployment.packed:
        return
    old = contents.unpack(deployment)
    stack = replace(old.stack, services=tuple(map(renaming.rewrite_service, old.stack.services)))
    if stack != old.stack:
        tx.put(replace(deployment, packed=contents.pack(replace(old, stack=stack))))
