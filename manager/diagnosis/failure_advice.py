"""Says what to do about a task that has ended, although its service should run."""

import re
from collections.abc import Iterable

from common.health import health_rules
from common.model.extension_labels import STACK
from common.model.node import Node
from common.model.proxy_network import is_proxy_task
from common.model.remedy import OR, Words, command, guess, shell_command
from common.model.service import Service
from common.model.task import SECOND, Task, TaskState
from common.reason_codes import Reason
from manager.diagnosis import machine_advice
from manager.diagnosis.advice import format_names, service_update_command
from manager.diagnosis.placement_advice import dynamic_ports_remedy
from manager.orchestrator.tight_updates import STOP_FIRST_SETTING
from manager.queries.nodes import hostname_or_id
from manager.scheduler.task_resources import required_resources
from manager.store.view import View

_MIB = 1 << 20
_USABLE_SHARE = 0.75  # of a machine's memory; the kernel and the daemon need the rest


def failure_remedies(service: Service, task: Task, machine: Node | None) -> tuple[Words, ...]:
    """Return the ways to prevent the end that `task` had on `machine`."""
    node = hostname_or_id(machine) if machine is not None else "a removed node"
    reason = task.status.reason
    tail = command("service", "logs", "--tail", 50, service.spec.name)
    logs = "see what the containers print: " + tail
    if task.status.state is TaskState.COMPLETE:
        return ("keep its command in the foreground; what should run only once is a job", logs)
    if reason is Reason.OUT_OF_MEMORY:
        return (guess(_more_memory(service, task, machine, node)),)
    if reason is Reason.UNHEALTHY:
        return logs, *map(guess, _health_remedies(service, task))
    if reason is Reason.DISK_EVICTED:
        return logs, f"give {node} a larger disk"
    if reason is Reason.CRASHED:
        return (logs,)
    return _not_started(service, task, node)


def stop_first_remedy(service: Service) -> Words:
    """Return the way out for a release that has been killed beside the task that it replaces."""
    action = "if the new task fits alone, let the old one stop first, which interrupts it briefly"
    if STACK in service.spec.labels:  # the next deployment would undo the command
        action += f" (to keep that, also set {STOP_FIRST_SETTING} in its compose file)"
    flags = "--update-order", "stop-first", "--update-failure-action", "rollback"
    return f"{action}: " + service_update_command(service, *flags)


def delete_files_remedies(view: View, tasks: Iterable[Task]) -> list[Words]:
    """Return how to get at the files of those of `tasks` that have filled a disk."""
    ways: dict[str, Words] = {}
    for task in tasks:
        if task.status.reason is not Reason.DISK_EVICTED:
            continue
        service = view.get(Service, task.service_id)
        mounts = task.spec.container_spec.mounts if task.spec.container_spec else ()
        paths = [mount.target for mount in mounts if mount.source and not mount.read_only]
        if service and paths and (stack := service.spec.labels.get(STACK)):
            name = service.spec.name.removeprefix(f"{stack}_")
            shell = command("stack", "run", "--entrypoint", "sh", stack, name)
            ways[service.id] = f"delete files in {format_names(paths)}, in a shell: " + shell
    return list(ways.values())


def _health_remedies(service: Service, task: Task) -> tuple[Words, ...]:
    if task.health_rule:  # the next deployment would undo a `service update`
        return health_rules.compose_remedies(task)
    container = task.spec.container_spec
    check = container.healthcheck if container is not None else None
    seconds = max(2 * check.start_period // SECOND if check is not None else 0, 60)
    longer = service_update_command(service, "--health-start-period", f"{seconds}s")
    ways: tuple[Words, ...] = ("give them more time to start: " + longer,)
    if health_rules.has_image_test(task):
        without = service_update_command(service, "--no-healthcheck")
        ways += ("if the check of its image does not fit: " + without,)
    return ways


def _more_memory(service: Service, task: Task, machine: Node | None, node: str) -> Words:
    limits = task.spec.resources.limits if task.spec.resources is not None else None
    if limits is None or not limits.memory_bytes:
        cause = f"it has no limit, so {node} itself lacks memory"
        return f"{cause}; see what uses it: " + command("top")
    limit = -(-limits.memory_bytes // _MIB)
    if not (raised := raised_limit(limits.memory_bytes, machine)):
        return f"give {node} more memory: it has no room for a limit above {limit} MiB"
    return f"raise its limit of {limit} MiB: " + service_update_command(
        service, "--limit-memory", f"{-(-raised // _MIB)}M"
    )


def raised_limit(limit: int, node: Node | None) -> int:
    """Return twice `limit`, or the most that a task can get on `node`; 0 if that is no more."""
    memory = node.description.resources.memory_bytes if node is not None else 0
    if not memory:
        return 2 * limit
    most = int(_USABLE_SHARE * memory) // _MIB * _MIB
    return min(2 * limit, most) if most > limit else 0


def _not_started(service: Service, task: Task, node: str) -> tuple[Words, ...]:
    """Return the ways out if the node could not pull the image, or start the container."""
    reason = task.status.reason
    if reason is Reason.BAD_COMMAND:
        return ("correct the command, or make its file executable in the image",)
    if reason is Reason.PORT_TAKEN:
        ports = set(required_resources(task).ports)
        # matches text: the port's number, whatever the words around it
        named = {port for port in ports if re.search(rf"\b{port[1]}\b", task.status.err)} or ports
        other = (
            (dynamic_ports_remedy(service, task, named),)
            if named and not is_proxy_task(task)
            else ()
        )
        find = machine_advice.find_port_user(node)
        return f"stop the program that has the port on {node}; to find it: " + find, *other
    if reason is Reason.HAPROXY_MISSING:
        image = service_update_command(service, "--image", "haproxy:lts")
        install = shell_command("apt", "install", "haproxy")
        return f"run on {node}: " + install, "use an image on all nodes: " + image
    if reason is Reason.BIND_SOURCE_MISSING:
        return (f"put the directory on {node}, with its files if another node has them",)
    if reason is Reason.SHARED_IMAGE_LOST:
        return (
            "start a manager that has the image" + OR + "deploy again, or share the image again",
        )
    if reason is Reason.REGISTRY_UNREACHABLE:
        way = f"check the image's name, and whether {node} can reach its registry"
        if machine_advice.is_trial():
            way += ". It reaches no registry or proxy at this computer's 127.0.0.1, or by IPv6"
        return (way,)
    if reason is Reason.REGISTRY_RATE_LIMITED:
        login = service_update_command(service, "--with-registry-auth")
        return (
            f"wait: the registry limits pulls, and {node} asks it again within 10 minutes",
            "to get a higher limit, log in to the registry, then: " + login,
        )
    image = "correct the image's name or tag: " + service_update_command(
        service, "--image", "IMAGE"
    )
    if reason is Reason.REGISTRY_DENIED:
        # Registries also answer like this for a repository that does not exist.
        return "log in to the registry, then: " + service_update_command(
            service, "--with-registry-auth"
        ), image
    if reason is Reason.IMAGE_MISSING:
        return (image,)
    return (f"correct what the error names; {node} logs more: " + machine_advice.show_log(node),)
