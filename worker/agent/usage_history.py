"""Records the CPU and memory use of this node and its services in the last hour and day.

Each node saves its own record in a file, which the daemon reads again after a restart. A service
takes 4 KB in this record. The data of a service is deleted a day after the end of its last task
on this node.
"""

import asyncio
import logging
import math
import time
import zlib
from array import array
from collections.abc import Awaitable, Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.clock import Clock
from common.disk import atomic_files, state_files
from common.disk.disk_space import read_disk_space
from common.protocol.task_usage import TaskUsage
from common.protocol.usage_history import DAY_STEP_S, LENGTH, OF_DAY, STEP_S, UsageSeries
from worker.engine.container_usage import ContainerUsage, swapped_bytes
from worker.engine.stats_and_top import machine_cpu_ns
from worker.runtime.cgroups.machine_memory import available_memory, machine_memory

log = logging.getLogger(__name__)

MACHINE = ""  # key for the use of the whole machine; the other keys are service ids
SERVICE = "com.docker.swarm.service.id"
SERVICES_MAX = 500  # maximum number of services that are recorded; 500 take 2 MB
# Number of steps between two saves of the history, which is one minute. A killed daemon loses the
# steps since the last save.
SAVE_STEPS = 4


class _Saved(msgspec.Struct, frozen=True):
    last: int
    series: dict[str, bytes]
    crc32: int | None = None  # release 0.2.0 wrote none


def _checksum(last: int, series: dict[str, bytes]) -> int:
    return zlib.crc32(msgspec.msgpack.encode((last, series)))


class UsageRingBuffer:
    """The CPU and memory use of the machine and its services in LENGTH steps. Does no I/O."""

    def __init__(self) -> None:
        self.last = 0  # time of the newest values, in steps since 1970
        # by service id: LENGTH values of CPU use, then LENGTH values of memory use
        self._series: dict[str, array[float]] = {}

    def add(self, step: int, used: dict[str, tuple[float, float]]) -> None:
        """Store how many CPUs and how much memory each service uses at `step`.

        If this step is already stored, nothing changes. If the clock was set back, all stored
        values are deleted first. New services are left out while there are `SERVICES_MAX` others.
        """
        if step == self.last:
            return
        if step < self.last:
            self._series.clear()
            self.last = step - 1
        missed = range(max(self.last + 1, step - LENGTH + 1), step + 1)
        for values in self._series.values():
            for number in missed:
                values[number % LENGTH] = values[LENGTH + number % LENGTH] = math.nan
        self.last = step
        for name, (cpus, memory) in used.items():
            if name not in self._series and len(self._series) > SERVICES_MAX:
                continue
            values = self._series.setdefault(name, array("f", [math.nan]) * (2 * LENGTH))
            values[step % LENGTH], values[LENGTH + step % LENGTH] = cpus, memory
        for name in [name for name, one in self._series.items() if all(map(math.isnan, one))]:
            del self._series[name]

    def add_peaks(self, step: int, used: dict[str, tuple[float, float]]) -> None:
        """Like `add`, but if `step` is already stored, it keeps the higher values."""
        self.add(step, used)
        for name in used.keys() & self._series.keys():
            for place, value in zip(
                (step % LENGTH, LENGTH + step % LENGTH), used[name], strict=True
            ):
                known = self._series[name][place]
                self._series[name][place] = value if math.isnan(known) else max(known, value)

    def series(self, name: str) -> UsageSeries:
        """Return the CPU and memory use of a service, or of the machine."""
        values = self._series.get(name) or array("f", [math.nan]) * (2 * LENGTH)
        order = [number % LENGTH for number in range(self.last + 1, self.last + 1 + LENGTH)]
        return UsageSeries(
            last=self.last,
            cpus=tuple(_value(values[place]) for place in order),
            memory=tuple(_value(values[LENGTH + place]) for place in order),
        )

    def serialize(self) -> bytes:
        """Return all data in a form that `deserialize` can read after a restart."""
        series = {name: values.tobytes() for name, values in self._series.items()}
        return msgspec.msgpack.encode(_Saved(self.last, series, _checksum(self.last, series)))

    def deserialize(self, data: bytes) -> None:
        """Replace all data by `data`, which `serialize` returned.

        Raises msgspec.MsgspecError, ValueError.
        """
        saved = msgspec.msgpack.decode(data, type=_Saved)
        if saved.crc32 not in (None, _checksum(saved.last, saved.series)):
            raise ValueError("its checksum is wrong")
        series = {name: array("f", values) for name, values in saved.series.items()}
        if any(len(values) != 2 * LENGTH for values in series.values()):
            raise ValueError("a series has the wrong length")
        self.last, self._series = saved.last, series


class UsageHistory:
    """Measures the CPU and memory use of the machine and its services, while `run` is running."""

    def __init__(
        self,
        measure: Callable[[], Awaitable[Sequence[ContainerUsage]]],
        clock: Clock,
        path: Path,
        on_measured: Callable[[float, Sequence[ContainerUsage]], None] = lambda *_: None,
    ) -> None:
        """Create an empty history; `run` fills it.

        `measure` returns the usage of each running container. `path` is the file in which the
        history survives a restart of the daemon. `on_measured` gets each measurement with its time.
        """
        self.hour = UsageRingBuffer()
        self._day = UsageRingBuffer()
        self._disk: tuple[int, int] | None = None
        self._measure = measure
        self._on_measured = on_measured
        self._clock = clock
        self._directory = path.parent
        self._files = {path: self.hour, path.with_name(f"{path.name}-day"): self._day}
        # CPU time in nanoseconds up to the last measurement, by container id; "" is the whole
        # machine
        self._before: dict[str, int] = {}
        self._before_ns = 0  # monotonic time of the last measurement

    def series(self, service_id: str) -> UsageSeries:
        """Return the usage of a service on this node in the last hour; "" means the machine."""
        if service_id.startswith(OF_DAY):
            found = self._day.series(service_id.removeprefix(OF_DAY))
            return msgspec.structs.replace(found, step_s=DAY_STEP_S)
        return msgspec.structs.replace(self.hour.series(service_id), disk=self._disk)

    async def run(self) -> None:
        """Measure the usage every STEP_S seconds, until cancelled."""
        for path in list(self._files):
            await run_in_thread_shielded(self._load, path)
        try:
            while True:
                now = self._clock.now().timestamp()
                await asyncio.sleep(STEP_S - now % STEP_S)
                # The timer can fire a little early, which must not count as the previous step.
                step = int((self._clock.now().timestamp() + 1) // STEP_S)
                try:
                    usages = await self._measure()
                    self._on_measured(step * STEP_S, usages)
                    self.hour.add(step, used := self._rates(usages))
                    self._day.add_peaks(step * STEP_S // DAY_STEP_S, used)
                    room = await read_in_thread(read_disk_space, self._directory)
                    self._disk = room.total - room.free, room.total
                except OSError as error:
                    log.warning("cannot measure the CPU and memory use: %s", error)
                if step % SAVE_STEPS == 0:
                    await self._save()
        finally:
            await self._save()

    def _rates(self, usages: Sequence[ContainerUsage]) -> dict[str, tuple[float, float]]:
        """Return how many CPUs and how much memory each service uses, by service id.

        The number of CPUs is the average since the last call. The id "" stands for the whole
        machine.
        """
        now_ns = time.monotonic_ns()
        passed_ns = now_ns - self._before_ns if self._before_ns else 0
        cpu_ns = {one.id: one.usage.cpu_ns for one in usages} | {
            MACHINE: machine_cpu_ns(idle=False)
        }

        def cpus(name: str) -> float:
            used = cpu_ns[name] - self._before.get(name, 0)
            return max(used, 0) / passed_ns if passed_ns else math.nan

        found = {MACHINE: (cpus(MACHINE), float(machine_memory() - available_memory()))}
        for one in usages:
            if service := one.labels.get(SERVICE):
                before = found.get(service, (0.0, 0.0))
                found[service] = (before[0] + cpus(one.id), before[1] + one.memory_with_swap)
        self._before, self._before_ns = cpu_ns, now_ns
        return found

    def _load(self, path: Path) -> None:
        try:
            try:
                if data := path.read_bytes():
                    self._files[path].deserialize(data)
                else:  # a power failure can leave it so
                    log.info("%s is empty: the charts start again", path)
            except (ValueError, msgspec.MsgspecError) as error:
                state_files.quarantine(path, error, "The charts start again.")
        except FileNotFoundError:
            pass
        except OSError as error:
            log.warning("the past usage, in %s, cannot be read: %s", path, error)
            del self._files[path]  # so it is not overwritten

    async def _save(self) -> None:
        for path, ring in self._files.items():
            try:
                await run_in_thread_shielded(
                    atomic_files.replace, path, ring.serialize(), sync=False, mode=0o600
                )
            except OSError as error:
                log.warning("cannot write %s: %s", path, error.strerror)


def _value(number: float) -> float | None:
    return None if math.isnan(number) else round(number, 4)


def task_resource_usage(task_id: str, sample: Mapping[str, Any]) -> TaskUsage:
    """Return the CPU time and memory of a task from the engine's statistics.

    File caches that the kernel can drop do not count as the task's memory.
    """
    memory = sample["memory_stats"]
    kept = memory.get("stats", {})
    droppable = kept.get("total_inactive_file", kept.get("inactive_file", 0))
    return TaskUsage(
        task_id=task_id,
        cpu_ns=sample["cpu_stats"]["cpu_usage"]["total_usage"],
        memory=max(memory.get("usage", 0) - droppable, 0),
        swapped=swapped_bytes(kept),
    )
