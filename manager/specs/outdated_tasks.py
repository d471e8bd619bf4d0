"""Decides whether a task still matches the spec of its service.

The rule is Swarm's, but a change of the endpoint mode, or of ports that are published on all nodes,
needs no new tasks: these are just entries in network tables (but see `_is_unreachable` and
`_keeps_way_out`). If a client writes out a default value, this is not a change.
"""

from collections.abc import Sequence
from typing import TypeVar

from msgspec.structs import replace

from common.docker.privileges import non_default_fields
from common.model import proxy_network, route_label
from common.model.base import Model
from common.model.mounts import Mount
from common.model.node import Node
from common.model.service import Service, ServiceSpec
from common.model.task import PortConfig, Task, TaskSpec, TaskState
from common.volumes import anonymous_volumes
from manager.specs import constraint, defaults, revisions

M = TypeVar("M", bound=Model)


def is_task_outdated(service: Service, task: Task, node: Node | None) -> bool:
    """Whether `task` has to be replaced, so that `service` is up to date.

    A task that is marked as `leaving` always has to be replaced. If only the placement has changed,
    a task stays on its `node` if the node meets the new constraints.
    """
    if task.leaving:
        return True
    if task.spec_version is not None and task.spec_version == service.spec_version:
        return False
    if _ports(task.ports) != _ports(defaults.host_ports(service.spec)):
        return True
    if _is_unreachable(service, task) or _keeps_way_out(service, task):
        return True
    if task.status.state < TaskState.RUNNING and _awaits_other_port(service, task):
        return True
    wanted = service.spec.task_template
    if _image(task.spec) != _image(wanted):  # fast path: most updates change the image
        return True
    actual = as_written(without_default_log_driver(task, service), service)
    if actual == wanted:
        return False
    actual, wanted = _full(actual), _full(wanted)
    if replace(actual, placement=wanted.placement) != wanted:
        return True
    return actual != wanted and (
        node is None or not constraint.are_satisfied(constraints(wanted), node)
    )


def matches_spec(task: Task, service: Service, spec: ServiceSpec) -> bool:
    """Whether `task` matches `spec`, wherever it should run."""
    placed = replace(task.spec, placement=spec.task_template.placement)
    staying = replace(task, spec=placed, leaving=False)
    if spec is not service.spec:  # the version would match the current spec's tasks with any spec
        service = replace(service, spec=spec, spec_version=None)
    return not is_task_outdated(service, staying, None)


def runs_same_code(task: Task, service: Service) -> bool:
    """Whether `task` matches `service`, apart from moves, forced restarts and rotated secrets."""
    template = revisions.comparable_task_spec(service.spec.task_template)
    plain = replace(task, spec=revisions.comparable_task_spec(task.spec))
    return matches_spec(plain, service, replace(service.spec, task_template=template))


def constraints(spec: TaskSpec) -> tuple[str, ...]:
    """Return the placement constraints of `spec`."""
    return spec.placement.constraints if spec.placement is not None else ()


def _is_unreachable(service: Service, task: Task) -> bool:
    """Whether `service` has got its first port on all nodes, which cannot lead to `task`.

    On internal networks, and on those that each node creates itself, a task gets an address on its
    node's bridge only if it starts with such a port.
    """
    status = task.status
    if status.node_address or status.state < TaskState.RUNNING or not task.networks_attachments:
        return False
    had, has = (
        any(port.publish_mode != "host" for port in ports)
        for ports in (task.ports, defaults.endpoint_ports(service.spec))
    )
    return has and not had


def _keeps_way_out(service: Service, task: Task) -> bool:
    """Whether `task` reaches the outside only because of ports that `service` no longer has."""
    if not task.ports or defaults.endpoint_ports(service.spec):
        return False
    own = [one for one in task.networks_attachments if one.network_id != proxy_network.NETWORK_ID]
    return bool(own) and all(one.internal for one in own)


def _awaits_other_port(service: Service, task: Task) -> bool:
    """Whether `task` would wait for a port to which no route leads any more."""
    return bool(
        route_label.target_ports(task.service_annotations.labels)
        - route_label.target_ports(service.spec.labels)
    )


def as_written(spec: TaskSpec, service: Service) -> TaskSpec:
    """Return the `spec` of a task without the host name and volumes that the leader has added."""
    container = spec.container_spec
    if container is not None and container.mounts:
        container = anonymous_volumes.without_names(container)
        spec = replace(spec, container_spec=container)
    wanted = service.spec.task_template.container_spec
    if container is None or wanted is None or not service.hostname:
        return spec
    if wanted.hostname or container.hostname != service.hostname:
        return spec
    return replace(spec, container_spec=replace(container, hostname=""))


def _image(spec: TaskSpec) -> str:
    return spec.container_spec.image if spec.container_spec is not None else ""


def _full(spec: TaskSpec) -> TaskSpec:
    """Return `spec` with default values, and without parts that have no effect."""
    full = defaults.task_with_defaults(spec)
    if (policy := full.restart_policy) is not None:
        full = replace(full, restart_policy=replace(policy, window=policy.window or None))
    if (needs := full.resources) is not None:
        limits, reserved = _unless_default(needs.limits), _unless_default(needs.reservations)
        full = replace(full, resources=replace(needs, limits=limits, reservations=reserved))
    if (container := full.container_spec) is None:
        return full
    container = replace(
        container,
        privileges=non_default_fields(container.privileges or {}) or None,
        dns_config=_unless_default(container.dns_config),
        healthcheck=_unless_default(container.healthcheck),
        mounts=tuple(_full_mount(mount) for mount in container.mounts),
    )
    return replace(full, container_spec=container)


def _full_mount(mount: Mount) -> Mount:
    return replace(
        mount,
        bind_options=_unless_default(mount.bind_options),
        volume_options=_unless_default(mount.volume_options),
        tmpfs_options=_unless_default(mount.tmpfs_options),
    )


def _unless_default(part: M | None) -> M | None:
    """Return `part`, or None if it has only default values: both mean the same in Swarm."""
    return None if part is None or part == type(part)() else part


def without_default_log_driver(task: Task, service: Service) -> TaskSpec:
    """Return the spec of `task`, but without its log driver if this is the cluster's default.

    If this default changes, existing tasks keep the old one. A log driver that the service itself
    had before its last change is not the default, but only for tasks that were made before.
    """
    spec = task.spec
    if spec.log_driver is None or service.spec.task_template.log_driver is not None:
        return spec
    # Tasks that are made from an earlier spec while an update is paused have no version.
    is_old = task.spec_version is None or task.created_at < revisions.current_revision(service).at
    before = revisions.spec_before_update(service) if is_old else None
    is_chosen = before is not None and before.task_template.log_driver == spec.log_driver
    return spec if is_chosen else replace(spec, log_driver=None)


def _ports(ports: Sequence[PortConfig]) -> set[PortConfig]:
    return {port for port in ports if port.publish_mode == "host"}
