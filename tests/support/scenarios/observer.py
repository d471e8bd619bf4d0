"""Watches the processes of a simulated cluster. It never asks the managers what they believe."""

import asyncio
import collections
import re
from collections.abc import Callable

from tests.support.cluster.cluster import SimulatedCluster
from tests.support.cluster.shim import Process
from tests.support.cluster.visitors import SAMPLE_S, serving
from tests.support.scenarios import images
from tests.support.scenarios.outcome import Outcome, Task

# An id of the simulated cluster, or a hash.
_RANDOM = re.compile(r"(?<![a-z0-9])(i[0-9a-f]{5}[a-z0-9]*|[0-9a-f]{6,})(?![a-z0-9])")
# Many timers expire at round times. A sample between them does not depend on their order.
_SAMPLE_OFFSET_S = 0.0137
_DEFAULT_PATH = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"


class Observer:
    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster
        self._watched: dict[str, set[str]] = collections.defaultdict(set)  # paths, by service
        self._random_names: dict[str, dict[str, int]] = collections.defaultdict(dict)
        self._reported: set[Process] = set()
        self._have_served: set[str] = set()
        self._gaps_s: dict[str, float] = collections.defaultdict(float)
        self._overlaps: set[str] = set()
        self.down: set[str] = set()  # the services that have served, and do not now
        self.on_sample: Callable[[list[Process]], object] = lambda serving: None

    def watch(self, service: str, path: str) -> None:
        self._watched[service].add(path)

    async def sample_forever(self) -> None:
        await asyncio.sleep(_SAMPLE_OFFSET_S)
        while True:
            self._sample()
            await asyncio.sleep(SAMPLE_S)

    def _sample(self) -> None:
        processes = [process for process in serving(self._cluster) if process.open_ports]
        self.on_sample(processes)
        services = {process.service for process in processes}
        self._have_served |= services
        self.down = self._have_served - services
        for service in self.down:
            self._gaps_s[service] += SAMPLE_S
        running = self._cluster.running()
        slots = collections.Counter(process.name for process in running)
        self._overlaps |= {process.service for process in running if slots[process.name] > 1}

    def end_step(self, exit_codes: list[int]) -> Outcome:
        """Return what has happened since the last call."""
        running = [
            process
            for process in self._cluster.running()
            if process in self._reported or (process.is_up and process.program.is_healthy)
        ]
        ended = [
            process
            for process in self._cluster.started
            if not process.is_running and process not in self._reported
        ]
        outcome = Outcome(
            exit_codes=exit_codes,
            running=self._tasks(running),
            ran=self._tasks([process for process in ended if not _has_failed(process)]),
            failed=self._tasks([process for process in ended if _has_failed(process)]),
            overlaps=sorted(self._overlaps),
            gaps_s=dict(self._gaps_s),
            down=sorted(self.down),
        )
        self._reported.update(running, ended)
        self._gaps_s.clear()
        self._overlaps.clear()
        return outcome

    def _tasks(self, processes: list[Process]) -> list[Task]:
        return [self._task(process) for process in sorted(processes, key=task_name)]

    def _task(self, process: Process) -> Task:
        started = self._cluster.started
        content = images.find_name(process.program)
        defaults = [_DEFAULT_PATH]
        if content is not None:
            defaults += images.IMAGES[content].config.get("Env", ())
        variables = [f"{name}={value}" for name, value in sorted(process.env.items())]
        # The proxy mounts the libraries of the real computer, whose paths vary.
        volumes = [] if process.service == "shoal-proxy" else sorted(process.volumes.items())
        is_alias = content not in (None, process.image)
        return Task(
            process_number=started.index(process),
            task_number=[other.task_id for other in started].index(process.task_id),
            service=process.service,
            name=task_name(process),
            machine=process.machine.name,
            image=f"{process.image} ({content})" if is_alias else process.image,
            variables=[_one_line(variable) for variable in variables if variable not in defaults],
            volumes=[f"{self._without_ids(process, name)}:{path}" for path, name in volumes],
            files={path: _read(process, path) for path in sorted(self._watched[process.service])},
        )

    def _without_ids(self, process: Process, volume: str) -> str:
        """Number the random names of each service's volumes, as in `<1>`."""
        if volume.startswith((str(self._cluster.project.parent), str(self._cluster.shared))):
            return "<bind>"  # such as a node's copy of a file of the project
        numbers = self._random_names[process.service]

        def number(match: re.Match[str]) -> str:
            return f"<{numbers.setdefault(match[0], len(numbers) + 1)}>"

        return _RANDOM.sub(number, volume)


def task_name(process: Process) -> str:
    has_slot = process.name.rpartition(".")[2].isdigit()
    return process.name if has_slot else f"{process.service}.{process.machine.name}"


def _has_failed(process: Process) -> bool:
    is_broken = process.program.exit_code != 0 or not process.program.is_healthy
    return is_broken or (process.exit_code != 0 and not process.is_stopping)


def _read(process: Process, inside: str) -> str | None:
    path = process.path(inside)
    return _one_line(path.read_text()) if path.is_file() else None


def _one_line(text: str) -> str:
    return r"\n".join(text.splitlines())
