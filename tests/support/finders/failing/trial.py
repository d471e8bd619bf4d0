"""Runs cases on one lab machine, and says what is wrong afterwards."""

import contextlib
import ctypes
import re
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from lab import images
from lab.api import ApiError, wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from lab.namespaces import LabError
from tests.support import registry
from tests.support.finders.failing import client, operations
from tests.support.finders.failing.inventory import inventory, objects, processes
from tests.support.finders.failing.operations import BOX, DATA, OPERATIONS, Operation, Request
from tests.support.finders.failing.tracer import Tracer

_CLONE_NEWNET = 0x40000000
_CAUSES = {
    "ENOSPC": "no space|disk.* full",
    "EIO": "input/output error",
    "EMFILE": "too many open files",
    "ENOMEM": "cannot allocate memory",
}
# If a clean-up itself fails, these files may stay until the daemon starts again.
_MAY_STAY = {
    **dict.fromkeys(("EIO", "EMFILE", "EMFILE+"), "file .*"),
    "ENOSPC+": r"file state/images/layers/\*",  # a layer is only deleted after it was renamed
}
# What a second try may answer if the first one has done the work after all
_ALREADY = re.compile("already|no such|not found|is not connected", re.IGNORECASE)


class Case(NamedTuple):
    operation: str
    fault: str = ""
    call: str = ""

    def __str__(self) -> str:
        return f"{self.operation}: {self.fault} at {self.call}"

    @classmethod
    def parse(cls, text: str) -> "Case":
        operation, fault, _, call = text.split(" ", 3)
        return cls(operation.rstrip(":"), fault, call)


class Result(NamedTuple):
    problems: list[str]
    has_hit: bool
    seen: dict[str, tuple[str, ...]]


@contextlib.contextmanager
def bench(cluster: Cluster, settle_s: float) -> Iterator["Bench"]:
    """Start a machine with a registry, and a container and a volume that no case may harm."""
    with contextlib.ExitStack() as stack:
        stack.callback(cluster.down)
        cluster.boot(1)
        machine = cluster.machines[0]
        with ThreadPoolExecutor(1) as thread:
            thread.submit(_start_registry, stack, machine).result()
        api = machine.api
        api.load(images.busybox(cluster.directory / "box.tar", name=BOX))
        ipam = {"Config": [{"Subnet": "10.66.0.0/24"}]}
        api.post("/networks/create", {"Name": "old", "IPAM": ipam})
        host = {"NetworkMode": "old", "Binds": ["old:/old"]}
        body = {"Image": BOX, "Cmd": ["sleep", "999999"], "HostConfig": host}
        api.post("/containers/create", body, name="old")
        api.post("/containers/old/start")
        operations.execute(api, "old", "echo kept >/old/data")
        yield Bench(machine, settle_s)


def _start_registry(stack: contextlib.ExitStack, machine: Machine) -> None:
    assert machine.init is not None
    with open(f"/proc/{machine.init.pid}/ns/net") as namespace:
        assert ctypes.CDLL(None).setns(namespace.fileno(), _CLONE_NEWNET) == 0
    running = stack.enter_context(registry.running(machine.directory.parent, port=5000))
    layers = registry.layer({"a/b": b"first"}), registry.layer({"data": DATA.encode()})
    running.push(registry.TestImage(*layers), "pulled", "1")


class Bench:
    """A machine that each case leaves as it found it. Clean-ups may take `settle_s` seconds."""

    def __init__(self, machine: Machine, settle_s: float) -> None:
        self.machine, self._api, self._settle_s = machine, machine.api, settle_s
        self._objects = objects(machine)
        self._pid = self._api.get("/containers/old/json")["State"]["Pid"]
        spare = "the daemon has prepared a network namespace"
        wait_until(lambda: inventory(machine)["mount run/netns/*"] > 1, spare, 60)
        self._usual = inventory(machine)
        self._until_restart: Counter[str] = Counter()
        self._warm: set[str] = set()

    def calls(self, operation: str) -> dict[str, tuple[str, ...]]:
        """Return the calls of an operation with their possible faults."""
        self._warm_up(operation)
        result = self._try(Case(operation))
        assert not result.problems, (operation, result.problems)
        self._clear()
        return result.seen

    def _warm_up(self, name: str) -> None:
        """Let the daemon make what it keeps for good, such as directories and caches."""
        if name not in self._warm:
            self._warm.add(name)
            operation = OPERATIONS[name]
            if error := client.Client(self._api.path).send(operation.prepare(self._api)):
                raise LabError(f"{name} fails without a fault: {error}")
            if not operation.is_done(self._api):
                raise LabError(f"{name} has no effect without a fault")
            self._clear()
            self._usual |= inventory(self.machine) - self._until_restart

    def run(self, case: Case, *, restart: bool = False) -> Result:
        """Run a case.

        With `restart`, the next daemon must then find the same objects, and must delete the files
        that this case and earlier ones have left.
        """
        self._warm_up(case.operation)
        result = self._try(case)
        if restart:
            before = objects(self.machine)
            self._restart()
            changed = before ^ objects(self.machine)
            result.problems.extend(f"a restart adds or loses {path}" for path in changed)
        self._clear()
        result.problems.extend(self._lost())
        if restart:
            self._until_restart.clear()
        result.problems.extend(self._leaked(None if restart else _MAY_STAY.get(case.fault)))
        return result

    def _try(self, case: Case) -> Result:
        operation = OPERATIONS[case.operation]
        request = operation.prepare(self._api)
        logs = (self.machine.log, self.machine.run_dir / "keeper.log")
        logged = {path: path.stat().st_size for path in logs}
        roles = {
            pid: role
            for pid, role in processes(self.machine).items()
            if role in ("daemon", "shim", "child")
        }
        user = client.Client(self._api.path)
        with Tracer(
            roles=roles,
            machine=self.machine.directory,
            at=case.call,
            fault=case.fault,
            hang_up=user.hang_up,
        ) as tracer:
            error = user.send(request)
            # Some work comes after the answer.
            quiet_s = self._settle_s / 5 if case.call else 0.1
            self._soon(lambda: tracer.has_hit or time.monotonic() - tracer.last_call > quiet_s)
        problems = _judge(case, error)
        if case.fault == "kill" and case.call.startswith("daemon") and tracer.has_hit:
            self._restart()
        elif self.machine.daemon is None:
            problems.append("the daemon has ended")
            self._restart()
        problems += self._finish(operation, request, error)
        if case.fault == "kill" and case.call.startswith("shim"):
            # The manual allows this loss, because a lab's run directory is on a disk.
            problems = [line for line in problems if operations.LOGGED not in line]
        for path, size in logged.items():
            with path.open(errors="replace") as log:
                log.seek(size)
                if "Traceback" in (text := log.read()):
                    problems.append(f"an error that nothing handles:\n{text[-2500:]}")
        return Result(problems, tracer.has_hit, tracer.seen)

    def _finish(self, operation: Operation, request: Request, error: str) -> list[str]:
        """Try again after an error, and check that the work is done."""
        story = f"first answer: {error or 'success'}"
        seen = ""

        def is_done() -> bool:
            nonlocal seen
            if error:
                fresh = operation.prepare(self._api) if "/exec/" in request.path else request
                seen = client.Client(self._api.path).send(fresh)
                if seen and not _ALREADY.search(seen):
                    return False
            try:
                return operation.is_done(self._api)
            except LabError as refused:
                seen += f"; then: {refused}"
                return False

        # The first try may still be under way, or the daemon may be starting another shim.
        if self._soon(is_done):
            return []
        return [f"the work is not done ({story}; second answer: {seen or 'none, or success'})"]

    def _clear(self) -> None:
        def is_clear() -> bool:
            # In this order, containers come first.
            for path in sorted(objects(self.machine) - self._objects):
                with contextlib.suppress(ApiError):  # the next round tries again
                    self._api.delete(path, force=True, v=True)
            return objects(self.machine) <= self._objects

        self._soon(is_clear)
        self._api.post("/build/prune", all=True)

    def _lost(self) -> list[str]:
        lost = [f"lost: {path}" for path in self._objects - objects(self.machine)]
        if self._api.get("/containers/old/json")["State"]["Pid"] != self._pid:
            lost.append("lost: the process of another container")
        elif not self._soon(
            lambda: operations.execute(self._api, "old", "cat /old/data") == "kept\n"
        ):
            lost.append("lost: the data of another container")
        return lost

    def _leaked(self, may_stay: str | None) -> list[str]:
        more: Counter[str] = Counter()

        def leaks() -> Counter[str]:
            nonlocal more
            more = inventory(self.machine) - self._usual - self._until_restart
            excused = [line for line in more if may_stay and re.fullmatch(may_stay, line)]
            return Counter({line: count for line, count in more.items() if line not in excused})

        leaked = Counter() if self._soon(lambda: not leaks()) else leaks()
        self._usual += leaked  # each leak is reported once
        self._until_restart += more - leaked
        return [f"leaked: {line}" for line in leaked]

    def _restart(self) -> None:
        self.machine.kill_daemon()
        self.machine.start_daemon(120)

    def _soon(self, condition: Callable[[], bool]) -> bool:
        try:
            wait_until(condition, "", self._settle_s)
        except LabError:
            return False
        return True


def _judge(case: Case, error: str) -> list[str]:
    """Return what is wrong with the first answer."""
    if error == client.HANGS:
        return ["the request hangs"]
    if not error or case.fault in ("cancel", "kill"):
        return []
    cause = _CAUSES.get(case.fault.rstrip("+"))
    if cause is None or not re.search(cause, error, re.IGNORECASE):
        return [f"the error does not name the cause: {error}"]
    return []
