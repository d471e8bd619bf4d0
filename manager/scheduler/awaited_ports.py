"""Chooses the ports that a new task has to open (`common/health/listening_ports.py`)."""

from common.health import boot_watch
from common.health.listening_ports import DEBUGGER_PORTS
from common.model.service import Service
from common.model.task import Task
from manager.control.chunked_iteration import by_age
from manager.store.view import View


def choose_awaited_ports(view: View, task: Task) -> tuple[int, ...]:
    """Return the value of `Task.awaited_ports` for a task that gets its node."""
    service = view.get(Service, task.service_id)
    # A new service awaits nothing, and a look at each task's slot would take a tenth longer.
    return ports_after_a_change(view, task) if service and _has_changed(service) else ()


def ports_after_a_change(view: View, task: Task) -> tuple[int, ...]:
    """Return the ports that `task` has to open, given that its service has been changed."""
    if not boot_watch.is_watched(task):
        return ()
    ports = _earlier_ports(view, task)
    service = view.get(Service, task.service_id)
    return _only_published(service, ports) if service and ports else ports


def _has_changed(service: Service) -> bool:
    """A service that has rolled itself back has no previous spec."""
    return service.previous_spec is not None or service.update_status is not None


def _only_published(service: Service, ports: tuple[int, ...]) -> tuple[int, ...]:
    """Visitors use only the published ports, so no other port delays the update."""
    wanted = service.spec.endpoint_spec.ports if service.spec.endpoint_spec else ()
    published = {
        (port.protocol or "tcp", port.target_port)
        for port in wanted
        if port.publish_mode != "host" and port.target_port not in DEBUGGER_PORTS
    }
    return tuple(port for port in ports if ("tcp", port) in published) if published else ports


def _earlier_ports(view: View, task: Task) -> tuple[int, ...]:
    slot = view.find(Task, slot=(task.service_id, task.slot or task.node_id))
    earlier = sorted((old for old in slot if old.node_id and old.id != task.id), key=by_age)
    if not earlier:
        return ()
    last = earlier[-1]
    if _has_run_spec(last, task):
        return ()  # this is no release, and a recovery must not be held back on a guess
    for old in reversed(earlier):
        if _has_run_spec(old, task):  # a rollback
            return old.status.listening_ports or ()
    ports = last.status.listening_ports
    if ports is None:  # it has ended during its start
        ports = last.awaited_ports
    return tuple(port for port in ports if not _is_dropped(view, task, port))


def _is_dropped(view: View, task: Task, port: int) -> bool:
    """Whether a replica of the release has waited in vain for `port`, and none has opened it."""
    if task.spec_version is None:
        return False
    key = task.service_id, task.spec_version.index, port
    is_missed = view.has(Task, awaited_port=(*key, False))
    return is_missed and not view.has(Task, awaited_port=(*key, True))


def _has_run_spec(old: Task, task: Task) -> bool:
    return old.status.listening_ports is not None and old.spec == task.spec
