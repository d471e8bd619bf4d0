"""The demonstration of `make vms`: an upgrade, closed ports, swap, the first day and reboots."""

import contextlib
import shutil
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import Any, NamedTuple

import click

from common.package_versions import release_of
from common.release_versions import release_in_engine_version
from common.version import VERSION
from lab import images
from lab.api import patience, wait_until
from lab.cluster import Cluster
from lab.load import TIMEOUT_S
from lab.machine import Machine
from lab.namespaces import LabError
from lab.release import LAST
from lab.scenario import PORT, REPLICAS, SERVICE, RunningLoad, Scenario, total
from lab.vm.vm_image import PROJECT
from lab.vms.closed_ports import ClosedPorts
from lab.vms.firewall import Firewall
from lab.vms.first_day import FirstDay
from lab.vms.swap import check_swap

_HEARTBEAT_MAX_S = 60
_JOURNALS = PROJECT / "build/vms-journals"


class Packages(NamedTuple):
    """The Debian packages of the last release and of this code."""

    last: Path
    present: Path


def run(cluster: Cluster, packages: Packages, *, only_upgrade: bool) -> int:
    """Run the demonstration on machines without Shoal, print its measurements, and remove them.

    Returns 1 if a check or a request failed, and otherwise 0. Requests during the power cut do not
    count.
    """
    story = _Story(cluster, packages)
    try:
        story.install_and_upgrade()
        if not only_upgrade:
            story.use()
    except Exception:
        _save_journals(cluster)
        raise
    else:
        if story.failed or story.failed_checks:
            _save_journals(cluster)
    finally:
        cluster.down()
        click.echo("\nThe machines are gone.")
        _print_results(story)
    return 1 if story.failed or story.failed_checks else 0


def _print_results(story: "_Story") -> None:
    click.echo(f"\n{'':<44}{'seconds':>8}{'requests':>10}{'failed':>8}")
    for row in (*story.figures, *story.failed_checks):
        click.echo(row)
    if story.failed:
        click.echo(
            f"\n{story.failed} requests failed, without those to machines that lost their power."
        )


def _save_journals(cluster: Cluster) -> None:
    shutil.rmtree(_JOURNALS, ignore_errors=True)
    _JOURNALS.mkdir(parents=True)

    def save(machine: Machine) -> None:
        try:
            text = machine.exec("journalctl", "--no-pager", "--output=short-iso", deadline_s=20)
        except LabError as error:
            text = f"The journal cannot be read: {error}\n"
        (_JOURNALS / f"{machine.name}.log").write_text(text)

    cluster.each(save)
    click.echo(f"\nThe machines' journals are in {_JOURNALS}")


def _pause_s() -> float:
    """Return the time between two requests to the same machine.

    At the rate of real machines, emulated ones would spend most of their CPU time on the answers.
    """
    return 0.05 * patience()


def _is_wanted(task: dict[str, Any]) -> bool:
    return task["DesiredState"] in ("ready", "running")


def _all_tasks_run(manager: Machine) -> bool:
    """Whether all tasks are up, as `service ls` counts them.

    After a reboot, a task's state is `running` before its container has started.
    """
    wanted = Counter(task["ServiceID"] for task in manager.api.get("/tasks") if _is_wanted(task))
    services = manager.api.get("/services", status=True)
    return all(one["ServiceStatus"]["RunningTasks"] >= wanted[one["ID"]] for one in services)


class _Story:
    def __init__(self, cluster: Cluster, packages: Packages) -> None:
        self._packages = packages
        self.figures: list[str] = []
        self.failed = 0
        self.failed_checks: list[str] = []
        self._cluster = cluster
        self._first_day = FirstDay(cluster)
        self._scenario = Scenario(cluster, click.echo)
        self._scenario.health_interval = f"{0.5 * patience():g}s"

    def install_and_upgrade(self) -> None:
        with self._step("three machines boot"):
            self._cluster.prepare(3)
            self._cluster.each(self._boot)
        with self._step("they get the guide's firewall"):
            self._cluster.each(Firewall(self._cluster.machines).enable)
        with self._step(f"they get Shoal {LAST}, and form a cluster"):
            self._first_day.add_nodes(self._packages.last)
        self._check_releases(LAST)
        self._scenario.load_images()
        with self._step(f"a service of {REPLICAS} replicas starts"):
            self._scenario.create()
        with self._slow_heartbeats():
            with self._step(f"`node upgrade` takes them to {VERSION}", self._cluster.machines):
                self._first_day.upgrade_nodes(self._packages.present)
            self._check_releases(VERSION)
        with self._step("the upgrade is finalized", self._cluster.machines):
            self._shoal("swarm", "update", "--upgrade", "finish")
            api = self._scenario.manager.api
            wait_until(lambda: api.get("/swarm")["Release"] == VERSION, "it is finalized", 30, 1)

    def use(self) -> None:
        self._shoal("service", "scale", f"{SERVICE}=0")  # the shop's build needs the CPU
        self._close_ports()
        with self._slow_heartbeats(), self._check("`top` and `why` count swap"):
            check_swap(self._cluster)
        with self._first_day.pebble.running():
            with self._step("they get the shop's base images"):
                self._first_day.prepare_shop()
            with self._step("the shop is built, and answers by HTTPS"):
                self._first_day.deploy_shop()
            self._deploy_and_roll_back()
            self._operate()
            with self._step("the shop still has its orders"):
                self._first_day.wait_orders_shown()

    def _close_ports(self) -> None:
        firewall = Firewall(self._cluster.machines)
        ports = ClosedPorts(self._cluster, firewall)
        with self._check("no open port is blamed"):
            ports.deploy()
        for rule in firewall.rules:
            with self._check(f"{rule.port} is closed, and named"):
                ports.close(rule)
        ports.remove()

    @contextlib.contextmanager
    def _check(self, what: str) -> Iterator[None]:
        """A step that no later one depends on. If it fails, the long run goes on."""
        try:
            with self._step(what):
                yield
        except LabError as error:
            self.failed_checks.append(f"FAILED: {what}: {error}")
            click.echo(self.failed_checks[-1])

    @contextlib.contextmanager
    def _slow_heartbeats(self) -> Iterator[None]:
        """Give emulated daemons time for a restart, for which real ones have 10 seconds."""
        if patience() <= 1:
            yield
            return
        period_s = min(4 * patience(), _HEARTBEAT_MAX_S)
        self._shoal("swarm", "update", "--dispatcher-heartbeat", f"{period_s:g}s")
        yield
        self._shoal("swarm", "update", "--dispatcher-heartbeat", "1s")

    def _check_releases(self, wanted: str) -> None:
        for machine in self._cluster.machines:
            installed = machine.exec("dpkg-query", "--show", "shoal").split()[-1]
            running = release_in_engine_version(machine.api.get("/version")["Version"])
            if {release_of(installed), running} != {wanted}:
                raise LabError(f"{machine.name} has {installed} and runs {running}, not {wanted}")

    def _deploy_and_roll_back(self) -> None:
        machines, visitor = self._cluster.machines, self._first_day.visitor
        with self._step("new code of the shop is deployed", machines, visitor):
            self._first_day.deploy_changed_shop()
        with self._step("the shop is rolled back", machines, visitor):
            self._first_day.roll_back_shop()
            self._first_day.wait_orders_shown()

    def _operate(self) -> None:
        with self._step(f"the service has {REPLICAS} replicas again"):
            self._shoal("service", "scale", "--detach", f"{SERVICE}={REPLICAS}")
            self._scenario.wait_running(REPLICAS)
        machines = self._cluster.machines
        with self._step("rolling update", machines):
            image = ("--no-resolve-image", "--image", images.web_name(2))
            self._shoal("service", "update", "--detach", *image, SERVICE)
            self._scenario.wait_updated()
        self._lose_power()
        first, *others = machines
        for machine in others:
            self._wait_all_running()
            self._reboot(machine)
        self._wait_all_running()
        self._drain_and_reboot(first)
        self._wait_all_running()
        with self._step("afterwards", machines):
            time.sleep(100 * _pause_s())

    def _boot(self, machine: Machine) -> None:
        machine.boot()
        wait_until(lambda: bool(machine.exec("id")), f"{machine.name} accepts a login", 120, 0.5)

    def _lose_power(self) -> None:
        """Switch off the leader's machine, and start it again when its tasks are replaced.

        Until the managers notice that the node is down, the other machines forward requests to the
        lost tasks. These requests fail.
        """
        dead = self._cluster.leader()
        others = self._others(dead)
        with self._step(f"{dead.name}, the leader, loses its power", others, lost=True):
            dead.kill()
            wait_until(lambda: self._state(dead) == "down", f"{dead.name} is down", 60)
        with self._step("its tasks are replaced", others):
            self._scenario.wait_replaced(dead)
        with self._step("it has power again", others):
            dead.start_daemon()
            self._cluster.wait_ready(len(self._cluster.machines))

    def _wait_all_running(self) -> None:
        """Wait until all tasks are up, as the manual advises between two reboots."""
        with self._step("all tasks run again", self._cluster.machines):
            wait_until(lambda: _all_tasks_run(self._scenario.manager), "all tasks run", 60, 1)

    def _reboot(self, machine: Machine) -> None:
        with self._step(f"{machine.name} reboots", self._others(machine)):
            machine.reboot()
            self._cluster.wait_ready(len(self._cluster.machines))
            self._scenario.wait_running(REPLICAS)

    def _drain_and_reboot(self, machine: Machine) -> None:
        with self._step(f"{machine.name} is drained", self._cluster.machines):
            self._shoal("node", "update", "--availability", "drain", machine.name)
            self._scenario.wait_replaced(machine)
        self._reboot(machine)
        self._shoal("node", "update", "--availability", "active", machine.name)

    @contextlib.contextmanager
    def _step(
        self,
        what: str,
        asked: Iterable[Machine] = (),
        visitor: Callable[[Machine], AbstractContextManager[RunningLoad]] | None = None,
        *,
        lost: bool = False,
    ) -> Iterator[None]:
        """Send requests to the machines in `asked` within this context, and print the measurements.

        They go to the scenario's service, unless a `visitor` sends them. With `lost`, a machine
        loses its power in this step, so failures do not count.
        """
        click.echo(f"\n== {what}")
        with contextlib.ExitStack() as stack:
            loads = [stack.enter_context((visitor or self._load)(machine)) for machine in asked]
            began = time.monotonic()
            yield
            seconds = time.monotonic() - began
        row = f"{what:<44}{seconds:>8.1f}"
        if loads:
            answers = total(load.answers for load in loads)
            row += f"{answers.answered + answers.failed:>10}{answers.failed:>8}"
            row += f"  slowest {answers.slowest_s:.1f} s" + (", lost with it" if lost else "")
            self.failed += 0 if lost else answers.failed
        click.echo(row)
        self.figures.append(row)
        if loads and not visitor:
            click.echo(f"Replicas on each machine: {self._scenario.spread()}")

    def _load(self, machine: Machine) -> AbstractContextManager[RunningLoad]:
        return self._scenario.load(
            self._cluster.switch,
            f"http://{machine.ip}:{PORT}/",
            workers=1,
            options=("--pause", str(_pause_s())),
            timeout_s=TIMEOUT_S * patience(),
        )

    def _shoal(self, *arguments: str) -> None:
        self._scenario.shoal(self._scenario.manager, *arguments)

    def _others(self, machine: Machine) -> list[Machine]:
        return [other for other in self._cluster.machines if other is not machine]

    def _state(self, machine: Machine) -> str:
        for node in self._cluster.nodes():
            if node["Description"].get("Hostname") == machine.name:
                return str(node["Status"]["State"])
        return "gone"
