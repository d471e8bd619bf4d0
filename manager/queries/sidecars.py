"""Finds sidecars, owners, and the task whose network they share (`common/model/sidecars.py`)."""

from common.compose.stack_labels import ALIASES, CONTAINER_NAME
from common.model.extension_labels import NETWORK_OF, STACK
from common.model.node import Node, NodeState
from common.model.service import Service, ServiceSpec
from common.model.sidecars import is_on_host, owner_key
from common.model.task import Task, TaskState
from common.reason_codes import Reason
from manager.store.view import View

_ALIASES_MAX = 200


def find_owner(view: View, stack: str, key: str) -> Service | None:
    """Return the service `key` of `stack`. One that only has such a name does not count."""
    for service in view.find(Service, name=f"{stack}_{key}".lower()) if key else ():
        if service.spec.labels.get(STACK) == stack:
            return service
    return None


def owner_of(view: View, spec: ServiceSpec) -> Service | None:
    return find_owner(view, spec.labels.get(STACK, ""), spec.labels.get(NETWORK_OF, "").strip())


def sidecars_of(view: View, spec: ServiceSpec) -> list[Service]:
    return view.find(Service, network_of=(spec.labels.get(STACK), spec.name.lower()))


def partners(view: View, spec: ServiceSpec) -> list[Service]:
    """Return the other services in the network namespace of the one with `spec`."""
    owner = owner_of(view, spec)
    found = [owner, *sidecars_of(view, owner.spec)] if owner else sidecars_of(view, spec)
    return [service for service in found if service.spec.name != spec.name]


def short_names(spec: ServiceSpec) -> tuple[str, ...]:
    """Return the names that a sidecar has in DNS besides its full name."""
    key = spec.name.removeprefix(f"{spec.labels.get(STACK)}_")
    names = (key, *spec.labels.get(ALIASES, "").split(",")[:_ALIASES_MAX])
    # A tab would make a prefix of the endpoint table.
    return tuple(name for name in names if name and name.isprintable())


def names_in_stack(spec: ServiceSpec) -> tuple[str, ...]:
    """Return `short_names`, with the `container_name` that an external network keeps from them."""
    return tuple(filter(None, (*short_names(spec), spec.labels.get(CONTAINER_NAME))))


def offers_network(task: Task) -> bool:
    """Whether sidecars can be in the namespace of `task`."""
    has_started = task.status.state in (TaskState.STARTING, TaskState.RUNNING)
    has_own = not (is_on_host(task.spec) or owner_key(task.spec))
    return has_started and task.desired_state.to_run and has_own


def network_task(view: View, owner: Service | None) -> Task | None:
    """Return the task of `owner` that its sidecars belong to now.

    Of two tasks, this is the new one: it may need its sidecars to open a port or to pass its health
    check. Once its update has failed, they return to the one that works.
    """
    if owner is None:
        return None
    status = owner.update_status
    has_failed = status is not None and status.state in ("paused", "rollback_paused")

    def rank(task: Task) -> tuple[object, ...]:
        node = view.get(Node, task.node_id)
        is_there = node is not None and node.status.state is not NodeState.DOWN
        # After a reboot, the task that has worked may need its sidecars to get up again.
        has_worked = task.status.is_up or task.status.reason is Reason.RESTARTING
        return is_there, has_failed and has_worked, task.created_at, task.id

    return max(filter(offers_network, view.find(Task, service_id=owner.id)), key=rank, default=None)
