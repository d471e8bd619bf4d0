"""Routes of /tasks: each task is one attempt to run a container of a service on a node."""

import itertools
from collections.abc import Iterable, Sequence
from functools import partial
from typing import Any

from aiohttp import web

from common.model.base import to_builtins
from common.model.caller_context import current_caller
from common.model.network import OVERLAY, VNI_OPTION, Network
from common.model.service import Service
from common.model.task import Task, TaskState
from node.api.cluster.list_filters import filter_objects
from node.api.cluster.services import leading_manager
from node.api.containers.logs import find_task_for_logs, service_or_task_logs
from node.api.server import params
from node.api.server.daemon_interface import Backend
from node.api.server.route import Route, json_list_response, json_response

USAGE_MAX = 5000  # maximum number of tasks in a response of /shoal/usage


class TaskRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon

    def routes(self) -> list[Route]:
        return [
            Route("GET", "/tasks", self.list_tasks, on_leader=True, stale=True),
            Route("GET", "/tasks/{id}", self.inspect, on_leader=True, stale=True),
            Route("GET", "/tasks/{id}/logs", self.logs, on_leader=True, endless=True),
            Route("GET", "/shoal/usage", self.resource_usage, on_leader=True),
        ]

    async def list_tasks(self, request: web.Request) -> web.StreamResponse:
        """List the tasks.

        With `limit`, return at most this many tasks, sorted by id. For the next page, the client
        sends the last id as `after`.
        """
        here, filters = leading_manager(self._daemon), params.filters(request)
        api, limit = here.api.tasks, params.number(request, "limit")
        if limit is None:
            self._note_proxy(request, filters.get("service", ()))
            tasks = await filter_objects(here.store, Task, filters, api.list)
        else:
            page = partial(api.list_page, limit=limit, after=request.query.get("after", ""))
            tasks = await filter_objects(here.store, Task, filters, page)
        return await json_list_response(tasks, self._tasks_json)

    def _note_proxy(self, request: web.Request, service_ids: Iterable[str]) -> None:
        """If Traefik asks, tell the dispatcher, which stops no task that Traefik may still use."""
        here = leading_manager(self._daemon)
        if not request.headers.get("User-Agent", "").startswith("Traefik") or not here.is_leader:
            return
        # Without the label shoal.api, only the manager that the proxy uses tells it from others.
        caller = current_caller()
        proxy = (caller.task if caller else "") or request.remote or ""
        for id in service_ids:
            # Traefik asks for the tasks of all services, but can use only those with its labels.
            service = here.store.view().get(Service, id)
            if service and any(name.startswith("traefik.") for name in service.spec.labels):
                here.dispatcher.stops.on_proxy_polled(id, proxy)

    async def inspect(self, request: web.Request) -> web.StreamResponse:
        here, ref = leading_manager(self._daemon), request.match_info["id"]
        return json_response(
            self._tasks_json([find_task_for_logs(here, ref) or here.api.tasks.get(ref)])[0]
        )

    async def logs(self, request: web.Request) -> web.StreamResponse:
        task = leading_manager(self._daemon).api.tasks.get(request.match_info["id"])
        container = task.spec.container_spec
        tty = container is not None and container.tty
        return await service_or_task_logs(request, self._daemon, tty=tty, task_id=task.id)

    async def resource_usage(self, request: web.Request) -> web.StreamResponse:
        """Return the CPU and memory use of up to `USAGE_MAX` running tasks. Not in Docker's API.

        Each call returns the latest values that the nodes have sent, and asks them for new ones.
        CPU use is the average between the last two reports of a node.
        """
        here = leading_manager(self._daemon)
        usage = here.dispatcher.shown_usage
        running = (each for each in here.store.view().all(Task) if _runs(each))
        tasks = {task.id: task.node_id for task in itertools.islice(running, USAGE_MAX)}
        known = {id: used for id in tasks if (used := usage.get(id)) is not None}
        usage.request(tasks)
        return json_response(
            {
                id: {"CPUs": used.cpus, "MemoryBytes": used.memory, "SwapBytes": used.swapped}
                for id, used in known.items()
            }
        )

    def _tasks_json(self, tasks: Sequence[Task]) -> list[dict[str, Any]]:
        """Return tasks in the form of Docker's API, with a description of each network."""
        rows, networks = [_json(task) for task in tasks], dict[str, Any]()
        attached = leading_manager(self._daemon).api.tasks.network_attachments(tasks)
        for row, found in zip(rows, attached, strict=True):
            for network, _ in found:
                if network is not None and network.id not in networks:
                    networks[network.id] = _network(network)
            if found:
                row["NetworksAttachments"] = [
                    {"Network": networks[on.id] if on else {}, "Addresses": list(addresses)}
                    for on, addresses in found
                ]
        return rows


def _json(task: Task) -> dict[str, Any]:
    """Return a task in the form of Docker's API.

    Docker's API numbers the slots of a job from 0, and Shoal's store numbers them from 1.
    """
    data: dict[str, Any] = to_builtins(task)
    data["Status"].setdefault("Message", "")
    if task.status.container_status is not None:
        data["Status"]["ContainerStatus"].setdefault("PID", 0)
    if task.job_iteration is not None and task.slot:
        data["Slot"] = task.slot - 1
    return data


def _runs(task: Task) -> bool:
    wanted = (TaskState.RUNNING, TaskState.COMPLETE)  # the latter for the tasks of jobs
    return task.status.state is TaskState.RUNNING and task.desired_state in wanted


def _network(network: Network) -> dict[str, Any]:
    spec, driver = network.spec, network.spec.driver or OVERLAY
    options = {VNI_OPTION: str(network.vni)} if network.vni else {}
    return {
        "ID": network.id,
        "Version": to_builtins(network.version),
        "CreatedAt": to_builtins(network.created_at),
        "UpdatedAt": to_builtins(network.updated_at),
        "Spec": {
            "Name": spec.name,
            "Labels": spec.labels,
            "DriverConfiguration": {"Name": driver},
            "Ingress": spec.ingress,
            "Scope": "swarm",
        },
        "DriverState": {"Name": driver, "Options": options},
        "IPAMOptions": {
            "Driver": {"Name": "default"},
            "Configs": to_builtins(network.ipam.config),
        },
    }
