"""A container engine that starts no processes.

Containers are entries in a dict, and operations take some time. The engine object outlives agents,
as real containers outlive the daemon.
"""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Callable
from typing import Any

import msgspec

from common.errors import Conflict, NotFound, ShoalError, Unavailable
from common.health.boot_watch import CpuSample
from common.health.listening_ports import Listeners
from common.model.node import NodeDescription
from common.model.task import Task
from common.model.task_template import build_template_context, expand
from common.protocol.dispatcher import LogLine, LogRequest
from common.protocol.endpoint_table import NetworkChange, NetworkItem, entry_key
from common.protocol.exec import ExecRequest
from common.protocol.local_volumes import VolumeReply, VolumeRequest
from common.protocol.port_checks import PortCheck, PortReport
from common.protocol.task_usage import TaskUsage
from common.reason_codes import Cause
from tests.support.table_digest import table_digest
from worker.agent.agent import AgentComponents
from worker.agent.exec_runner import ExecStartFailed, Process
from worker.agent.image_peers import ImagePeerLookup
from worker.agent.task_secrets import TaskSecrets, secret_and_config_files
from worker.agent.task_states import ContainerUsingVolume, ObservedContainer
from worker.network.controller.standalone_attachments import StandaloneAttachments
from worker.network.endpoint_table import EndpointTable
from worker.proxy import http_error_grace
from worker.proxy.http_status_check import BadResponse
from worker.volumes.cluster_volumes import ClusterVolumes
from worker.volumes.request_handler import Send


class FakeEngine:
    """A fake engine with the methods of the agent's `Executor` and `RouteGate`."""

    def __init__(self, rng: random.Random, subnet: str = "10.192.4") -> None:
        self._rng = rng
        self._subnet = subnet
        self._containers: dict[str, ObservedContainer] = {}
        self._changes: dict[str, asyncio.Event] = {}
        self._count = 0
        self.files = TaskSecrets()
        self.volumes: ClusterVolumes | None = None
        # contents of the files that tasks were started with
        self.contents: dict[str, list[bytes]] = {}
        self.images: set[str] = set()
        self.step_s = 0.05  # maximum number of seconds that each operation takes
        # called when a container gets its stop signal
        self.on_stop: Callable[[str], None] = lambda _: None
        self.drains = False
        self.mounted: dict[str, set[str]] = {}  # task id -> named volumes of its container
        self.remote_volumes: set[str] = set()
        self.signalled: set[str] = set()  # tasks that got a stop signal since their last start
        self.started: list[str] = []
        self.stopped: list[str] = []
        self.lines: dict[str, list[bytes]] = {}
        self.pull_error: ShoalError | None = None
        self.pull_failures = 0  # number of pulls that will still fail with a temporary error
        self.start_error: ShoalError | None = None
        self.cpus = 0.0  # CPUs that each container uses
        self.memory = 0
        self.health = ""  # health of containers that have just started
        self.bad_response: BadResponse | Unavailable | None = None
        self.cpu_use: Callable[[], CpuSample | None] = lambda: None
        self.listening: Listeners | None = None
        self.closed_port = ""  # why proxies cannot reach the tasks

    def task_ids(self) -> list[str]:
        return list(self._containers)

    def container_state(self, task_id: str) -> ObservedContainer | None:
        return self._containers.get(task_id)

    async def wait_changed(self, task_id: str, seen: ObservedContainer) -> None:
        while self._containers.get(task_id) == seen:
            await self._changes.setdefault(task_id, asyncio.Event()).wait()

    def writes_remote_volume(self, task_id: str) -> bool:
        return not self.remote_volumes.isdisjoint(self.mounted.get(task_id, ()))

    def volume_users(self, task_id: str) -> list[ContainerUsingVolume]:
        return [
            ContainerUsingVolume(
                volume=name, name=id, task_id=id, live=seen.is_live, stopping=id in self.signalled
            )
            for id, seen in self._containers.items()
            for name in sorted(self.mounted.get(id, set()) & self.mounted.get(task_id, set()))
            if id != task_id
        ]

    async def pull(self, task: Task) -> None:
        await self._work()
        if self.pull_failures:
            self.pull_failures -= 1
            raise Unavailable("the registry does not answer")
        if self.pull_error is not None:
            raise self.pull_error
        assert task.spec.container_spec is not None
        self.images.add(task.spec.container_spec.image)
        if self.volumes is not None:
            await self.volumes.wait_until_mounted(task)

    async def wait_dependencies(self, task: Task) -> None:
        await self.files.wait_ready(task)
        if self.volumes is not None:
            await self.volumes.wait_until_remounted(task)

    async def create(self, task: Task) -> None:
        await self._work()
        if task.id in self._containers:
            raise Conflict("the name is taken")
        self.mounted[task.id] = named_volumes(task)
        self._count += 1
        self.set(
            task.id,
            ObservedContainer(id=f"{task.id}-c{self._count}", state="created"),
        )

    async def check_startable(self, task: Task) -> None:
        """Find nothing: `start_error` stands for the errors that only a start shows."""

    async def start(self, task: Task) -> tuple[str, ...]:
        await self._work()
        if task.id not in self._containers:
            raise NotFound("no such container")
        if self.start_error is not None:
            raise self.start_error
        self._count += 1
        self.started.append(task.id)
        self.signalled.discard(task.id)
        if secret_and_config_files(task):
            self.contents[task.id] = await self.files.file_contents(task, NodeDescription())
        address = f"{self._subnet}.{self._count % 250 + 2}"
        self.change(
            task.id,
            state="running",
            pid=1000 + self._count,
            exit_code=0,
            health=self.health,
            node_address=address,
        )
        return ()

    async def keep_volumes(self, task: Task) -> None:
        """Do nothing: these containers have no anonymous volumes."""

    async def unwritten_volumes(self, task_id: str) -> tuple[str, ...]:
        return ()

    async def note_serving(self, task_id: str) -> None:
        """Do nothing: these containers have no anonymous volumes."""

    async def set_aside_refused(self, task: Task) -> bool:
        return False

    async def keep_journals(self, task: Task) -> None:
        """Do nothing: these containers have no files of their own."""

    async def after_end(self, task_id: str) -> None:
        """Do nothing: this engine has no hooks."""

    async def cpu_sample(self, task: Task) -> CpuSample | None:
        return self.cpu_use()

    async def listeners(self, task_id: str) -> Listeners | None:
        return self.listening

    async def is_locked_out(self, task_id: str) -> bool:
        return False

    async def open_routed_ports(self, task: Task) -> str:
        return self.closed_port

    async def check_ports(self, check: PortCheck) -> PortReport:
        return PortReport(faults=())

    async def check_responses(
        self, task: Task, since_s: float, *, has_failed: bool, has_sidecars: bool = False
    ) -> Cause:
        if isinstance(self.bad_response, Unavailable):
            raise self.bad_response
        waited_s = asyncio.get_running_loop().time() - since_s
        return http_error_grace.not_ready_cause(self.bad_response, waited_s, has_failed=has_failed)

    async def stop(self, task: Task) -> None:
        seen = self._containers.get(task.id)
        if seen is not None and seen.is_live:
            self.stopped.append(task.id)
            self.signalled.add(task.id)
            self.on_stop(task.id)
            await self._work()
            if task.id in self._containers and self._containers[task.id].is_live:
                self.change(task.id, state="exited", exit_code=143, pid=0)

    async def remove(self, task_id: str) -> None:
        if task_id in self._containers:
            await self._work()
        self._containers.pop(task_id, None)
        self.mounted.pop(task_id, None)
        self.signalled.discard(task_id)
        self._tell(task_id)

    async def archived_logs(self, request: LogRequest) -> AsyncIterator[LogLine]:
        """Yield nothing: a simulated log ends with its container."""
        for line in list[LogLine]():
            yield line

    async def logs(self, task_id: str, request: LogRequest) -> AsyncIterator[LogLine]:
        """Yield the lines of a container's log.

        If the request follows the log, wait for the container's end.
        """
        seen = self.container_state(task_id)
        if seen is None or seen.state == "created":
            return
        for number, data in enumerate(self.lines.get(task_id, ())):
            mark = (number, 1)
            if number >= request.since_ns and mark > request.after.get(task_id, (0, 0)):
                yield LogLine(task_id=task_id, stream=1, time_ns=number, data=data, mark=mark)
        while request.follow and seen is not None and seen.is_live:
            await self.wait_changed(task_id, seen)
            seen = self.container_state(task_id)

    async def usage(self, task_id: str) -> TaskUsage | None:
        seen = self._containers.get(task_id)
        if seen is None or not seen.is_live:
            return None
        cpu_ns = int(asyncio.get_running_loop().time() * self.cpus * 1e9)
        return TaskUsage(task_id=task_id, cpu_ns=cpu_ns, memory=self.memory)

    async def exec(self, request: ExecRequest) -> Process:
        if request.task_id not in self._containers:
            raise Conflict(f"container of {request.task_id} is not running")
        if request.command == ("nothing",):
            raise ExecStartFailed("exec failed: nothing: not found", 127)
        self.process = FakeProcess()
        return self.process

    # What tests do to containers

    def exit(self, task_id: str, code: int, *, oom: bool = False) -> None:
        """End a container's process without a request to stop it."""
        self.change(task_id, state="exited", exit_code=code, oom_killed=oom, pid=0)

    def reboot(self) -> None:
        for task_id, seen in self._containers.items():
            if seen.is_live:
                self.change(task_id, state="exited", exit_code=137, pid=0)

    def change(self, task_id: str, **fields: object) -> None:
        self.set(task_id, msgspec.structs.replace(self._containers[task_id], **fields))

    def set(self, task_id: str, seen: ObservedContainer) -> None:
        self._containers[task_id] = seen
        self._tell(task_id)

    def _tell(self, task_id: str) -> None:
        self._changes.pop(task_id, asyncio.Event()).set()

    async def _work(self) -> None:
        await asyncio.sleep(self._rng.uniform(0, self.step_s))


def named_volumes(task: Task) -> set[str]:
    mounts = task.spec.container_spec.mounts if task.spec.container_spec else ()
    names = build_template_context(task, NodeDescription())
    return {expand(one.source, names) for one in mounts if one.type == "volume" and one.source}


class FakeProcess:
    """A process that says hello, returns its input in capitals, and then exits with code 7."""

    def __init__(self) -> None:
        self.output: asyncio.Queue[tuple[int, bytes] | None] = asyncio.Queue()
        self.output.put_nowait((1, b"hello"))
        self.size: tuple[int, int] | None = None
        self.closed = False

    async def read(self) -> tuple[int, bytes] | None:
        return await self.output.get()

    async def write(self, data: bytes) -> None:
        self.output.put_nowait((2, data.upper()))

    async def close_stdin(self) -> None:
        self.output.put_nowait(None)

    async def close(self) -> None:
        self.closed = True

    async def resize(self, rows: int, columns: int) -> None:
        self.size = rows, columns

    async def exit_code(self) -> int | None:
        return 7


async def _nobody(container_id: str, network_id: str) -> None:
    raise AssertionError("there are no containers but tasks'")


class FakeNetworks:
    """A node's fake networks, which only store the endpoint table. Changes take some time."""

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng
        self.items: dict[tuple[str, ...], NetworkItem] = {}
        self.step_s = 0.02
        self.joined: tuple[str, int] | None = None
        self.error: ShoalError | None = None
        self.applied = 0
        self.asked_for: tuple[str, ...] | None = ()  # the result of `dns_listed_services`
        self.news = asyncio.Event()  # set when the machine has new networks, or has removed some
        self.attachments = StandaloneAttachments(
            table=EndpointTable(), specs=tuple, node_id=str, rng=rng, lost=_nobody
        )

    async def moved(self, timeout_s: float) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self.news.wait()
                self.news.clear()

    async def open_tunnel(self) -> None:
        pass

    async def join(
        self,
        node_id: str,
        node_index: int,
        node_pool: str,
        address: str,
        data_path_port: int,
        *,
        behind_nat: bool = False,
    ) -> None:
        self.joined = node_id, node_index

    async def apply(self, change: NetworkChange) -> None:
        await asyncio.sleep(self._rng.uniform(0, self.step_s))
        if self.error is not None:
            raise self.error
        if change.complete:
            self.items = {}
        for at in change.removes:
            del self.items[tuple(at)]  # raises KeyError if the table does not have the item
        for item in change.puts:
            self.items[entry_key(item)] = item
        self.applied += 1

    def digest(self) -> str:
        return table_digest(self.items.values())

    def dns_listed_services(self) -> tuple[str, ...] | None:
        return self.asked_for

    def active(self, task_id: str) -> bool:
        """Whether the endpoint table lets this node send requests to the task."""
        return any(
            getattr(item, "active", False) and getattr(item, "task_id", "") == task_id
            for item in self.items.values()
        )


class NoLocalVolumes:
    """Reports no volumes, and refuses all requests about them."""

    report_session = contextlib.nullcontext

    async def report_changes(self, *_: object) -> None: ...

    async def serve(self, request: VolumeRequest, send: Send) -> None:
        await send(
            VolumeReply(request_id=request.request_id, error="this node has no local volumes")
        )


class _Unused:
    """Takes the place of the proxy, and of the tasks' API sockets."""

    lags = False

    async def run(self, *_: object) -> None: ...

    async def apply_assignment(self, assign: object) -> None: ...

    async def report(self, send: object) -> None: ...

    def on_request(self, request: object) -> None: ...


def handlers_of(engine: FakeEngine, networks: Any, local_volumes: Any) -> AgentComponents:
    """Return the handlers of an agent that runs its tasks on `engine`."""
    assert engine.volumes is not None
    unused: Any = _Unused()
    return AgentComponents(
        networks=networks,
        paths=None,
        files=engine.files,
        volumes=engine.volumes,
        local_volumes=local_volumes,
        holders=ImagePeerLookup(),
        spares=unused,
        proxy=unused,
        sockets=unused,
    )
