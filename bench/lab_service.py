"""Creates, updates and removes one service in a lab, and reads what that costs its machines.

Times come from the cluster's own timestamps. So it is enough to ask for the tasks seldom, which
takes little CPU time from the daemons.
"""

import itertools
import operator
import os
import time
from collections.abc import Callable, Iterable, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any, NamedTuple

from lab import images
from lab.api import wait_until
from lab.machine import Machine
from lab.scenario import PORT, SERVICE, Scenario
from lab.vm.vm_machine import VirtualMachine

NETWORK = "bench"
_NEIGHBOUR = "neighbour"
POLL_S = 0.25
_SAMPLES = 10  # readings of the CPU time for each poll
PUBLISHED = {"Ports": [{"Protocol": "tcp", "PublishedPort": PORT, "TargetPort": 80}]}
# Prints how much memory the daemons of Shoal or Docker use. Other programs of the machine are not
# included.
_READ_MEMORY = (
    "for pid in $(pgrep 'shoal|dockerd|containerd'); do cat /proc/$pid/smaps_rollup; done"
)


class Cost(NamedTuple):
    """CPU time of the host, in seconds."""

    total: float
    kernel: float
    rest: float  # `total` without this benchmark, and without the user time of some daemons


class LabService:
    """The service, on the overlay NETWORK. Each step may take `deadline_s` seconds."""

    def __init__(
        self,
        story: Scenario,
        replicas: int,
        deadline_s: float = 120,
        daemons: Sequence[Machine] = (),
    ) -> None:
        """`daemons`: the machines whose daemons `Cost.rest` leaves out."""
        self._story = story
        self._replicas = replicas
        self._deadline_s = deadline_s
        self._machine = story.manager
        self._version = 1
        self._others: list[str] = []
        self._daemons = daemons
        self.cost = Cost(0, 0, 0)  # of the last create or update

    def create(self, at_a_time: int = 5, **more: object) -> float:
        """Create the service. Return the seconds until all its tasks run."""
        container = {"Image": images.web_name(self._version), "Healthcheck": {"Test": ["NONE"]}}
        spec = {
            "Name": SERVICE,
            "TaskTemplate": {"ContainerSpec": container, "Networks": [{"Target": NETWORK}]},
            "Mode": {"Replicated": {"Replicas": self._replicas}},
            "UpdateConfig": {"Parallelism": at_a_time, "Order": "stop-first", "Monitor": 0},
            **more,
        }
        return self._timed(lambda: self._machine.api.post("/services/create", spec))

    def add_neighbour(self) -> None:
        """Start another service on the network, as a stack has its database."""
        container = {"Image": images.web_name(1), "Healthcheck": {"Test": ["NONE"]}}
        template = {"ContainerSpec": container, "Networks": [{"Target": NETWORK}]}
        api = self._machine.api
        api.post("/services/create", {"Name": _NEIGHBOUR, "TaskTemplate": template})
        self._others.append(_NEIGHBOUR)

        def runs() -> bool:
            tasks = api.get("/tasks", filters={"service": [_NEIGHBOUR]})
            return any(task["Status"]["State"] == "running" for task in tasks)

        wait_until(runs, "the other service runs", self._deadline_s, POLL_S)

    def update(self) -> float:
        """Change to the other version of the image. Return the seconds until all new tasks run."""
        api = self._machine.api
        service = api.get(f"/services/{SERVICE}")
        spec, version = service["Spec"], service["Version"]["Index"]
        self._version = 3 - self._version
        spec["TaskTemplate"]["ContainerSpec"]["Image"] = images.web_name(self._version)
        return self._timed(lambda: api.post(f"/services/{SERVICE}/update", spec, version=version))

    def remove(self) -> None:
        for name in (SERVICE, *self._others):
            self._story.manager.api.delete(f"/services/{name}")
        machines = self._story.cluster.machines

        def gone() -> bool:
            return not any(machine.api.get("/containers/json", all=1) for machine in machines)

        wait_until(gone, "the containers are gone", self._deadline_s, POLL_S)

    def _timed(self, change: Callable[[], object]) -> float:
        samples = [self._sample()]
        change()
        tasks: list[dict[str, Any]] = []
        # Poll large services less often: each poll makes the leader count all tasks.
        period_s = max(POLL_S, self._replicas / 500)

        def done() -> bool:
            for _ in range(_SAMPLES):
                time.sleep(period_s / _SAMPLES)
                samples.append(self._sample())
            tasks[:] = self._running() if self._may_be_done() else []
            return len(tasks) == self._replicas

        wait_until(done, f"{self._replicas} tasks run", self._deadline_s, 0)
        ended = max(datetime.fromisoformat(task["UpdatedAt"]).timestamp() for task in tasks)
        if isinstance(self._machine, VirtualMachine):  # it has a clock of its own
            ended = time.time()
        began, before = samples[0]
        self.cost = Cost(*map(operator.sub, _at(ended, [*samples, self._sample()]), before))
        return ended - began

    def _sample(self) -> tuple[float, Cost]:
        total, kernel = host_cpu_time()
        rest = total - time.process_time() - cpu_time(self._daemons, system=False)
        return time.time(), Cost(total, kernel, rest)

    def _may_be_done(self) -> bool:
        """Whether it is worth listing the tasks, which costs much more."""
        services = self._machine.api.get("/services", status=True)
        [service] = (one for one in services if one["Spec"]["Name"] == SERVICE)
        is_updating = (service.get("UpdateStatus") or {}).get("State") == "updating"
        return not is_updating and service["ServiceStatus"]["RunningTasks"] >= self._replicas

    def _running(self) -> list[dict[str, Any]]:
        wanted = {"service": [SERVICE], "desired-state": ["running"]}
        return [
            task
            for task in self._machine.api.get("/tasks", filters=wanted)
            if task["Status"]["State"] == "running"
            and task["Spec"]["ContainerSpec"]["Image"] == images.web_name(self._version)
        ]


def _at(moment: float, samples: list[tuple[float, Cost]]) -> list[float]:
    """Interpolate between the two samples around `moment`."""
    (early, low), (late, high) = next(
        two for two in itertools.pairwise(samples) if two[1][0] >= moment
    )
    share = (moment - early) / (late - early)
    return [first + (second - first) * share for first, second in zip(low, high, strict=True)]


def cpu_time(machines: Iterable[Machine], *, system: bool = True) -> float:
    """Return the seconds of user and `system` CPU time that the machines' daemons have used."""
    ticks = 0
    for machine in machines:
        daemon = machine.daemon
        assert daemon is not None, f"the daemon of {machine.name} has ended"
        fields = Path(f"/proc/{daemon.pid}/stat").read_text().rpartition(")")[2].split()
        ticks += int(fields[11]) + (int(fields[12]) if system else 0)
    return ticks / os.sysconf("SC_CLK_TCK")


def host_cpu_time() -> tuple[float, float]:
    """Return the (total, kernel) CPU seconds that the host has used."""
    ticks = Path("/proc/stat").read_text().split(maxsplit=8)[1:8]
    user, nice, system, _, _, irq, softirq = (int(one) / os.sysconf("SC_CLK_TCK") for one in ticks)
    return user + nice + system + irq + softirq, system + irq + softirq


def memory(machine: Machine) -> float:
    """Return the megabytes that the daemons of `machine` use, without its containers.

    Shared pages are divided among the processes.
    """
    if isinstance(machine, VirtualMachine):
        return _pss(machine.exec("sh", "-c", _READ_MEMORY))
    init = machine.init
    assert init is not None
    pids = (process.pid for process in machine.processes.values() if process.pid != init.pid)
    return sum(map(_pss_of, pids))


def _pss_of(pid: int) -> float:
    try:
        return _pss(Path(f"/proc/{pid}/smaps_rollup").read_text())
    except (FileNotFoundError, ProcessLookupError):  # the process has just ended
        return 0


def _pss(text: str) -> float:
    """Return the total of the lines `Pss:` in megabytes."""
    found = (line.split() for line in text.splitlines())
    return sum(int(words[1]) for words in found if words and words[0] == "Pss:") / 1000
