"""Causes failures in a lab cluster, and checks the whole cluster after each of them.

`make chaos` runs for longer than a test can. Every second step is a storm, with random faults while
users work, or else `hiccups` or `volumes` (see `lab_volumes`). A seed repeats all choices, but not
the timing of the daemons.
"""

import argparse
import contextlib
import itertools
import random
import re
import shlex
import sys
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

from lab import images
from lab.api import ApiError, patience, wait_until
from lab.cluster import Cluster
from lab.machine import DaemonEnded, Machine
from lab.namespaces import LabError
from lab.scenario import CLIENT, PORT, SERVICE, Answers, Scenario
from tests.support.finders.lab_volumes.user import VolumeUser
from tests.support.lab import faults
from tests.support.lab.udp_player import GAME, UdpPlayer
from tests.support.lab.users import Clerk, Operator, Owner, Resident, User

STORM = "storm"
HICCUPS = "hiccups"
VOLUMES = "volumes"
VOLUME_ACTS = 30  # enough for each of them
SETTLE_S = 40.0
# seconds until the load balancers and containers of all machines must match the running tasks
AGREE_S = 10.0
MEMORY_MAX = 120 << 20  # maximum memory of one daemon in bytes, after any faults
_BAD_LINE = re.compile(r"Traceback|trace=|level=(error|critical)")
_REMOVED = "this node is no longer in the cluster: the node was removed"  # by `node rm --force`

# Lines that are no traces of containers: a node's shim, address pool and peers, and this check.
_OWN = re.compile(
    r"keeper|shim/run\.py|process (sh|ps|sed|env)\b|02:ee:|ct original zone"
    r"|ip [sd]addr (!= )?10\.192\.\d+\.[01]"
)
_NAMESPACE = re.compile(r"/netns/[0-9a-f]{12}$")


class Broken(AssertionError):
    """A rule that must always be true is broken."""


class Chaos:
    """Causes one failure after the other in a cluster that runs the demo's service."""

    def __init__(
        self,
        cluster: Cluster,
        rng: random.Random,
        say: Callable[[str], None],
        replicas: int = 6,
        managers: int = 3,
    ) -> None:
        self.cluster = cluster
        self.story = Scenario(cluster, lambda _: None)
        self.replicas = replicas
        self.version = 1
        self.faults = sorted(faults.FAULTS)  # those of a storm
        self.volume_acts = VOLUME_ACTS
        self.volume_commands = self.volume_records = 0
        self._player = UdpPlayer(self.story)
        self._rng = rng
        self._say = say
        self._manager_count = 0
        self._stacks = 0
        self._clean: dict[str, set[str]] = {}
        self._read: dict[str, int] = {}

    @property
    def steps(self) -> dict[str, Callable[[], None]]:
        return {
            STORM: self.storm,
            HICCUPS: self.hiccups,
            VOLUMES: self.volumes,
            "daemon killed": self.daemon_killed,
            "keeper killed": self.shim_killed,
            "power off": self.power_off,
            "cable cut": lambda: self.cable_cut("both"),
            "cable cut for incoming packets": lambda: self.cable_cut("in"),
            "cable cut for outgoing packets": lambda: self.cable_cut("out"),
            "drain": self.drain,
            "update": self.update,
            "UDP server updated": self.udp_server_updated,
            "scale": self.scale,
            "service recreated": self.service_recreated,
            "leader killed": self.leader_killed,
            "leader off": self.leader_off,
            "leave": self.leave,
            "all off": self.all_off,
            "all daemons killed": self.all_daemons_killed,
            "daemon and keeper killed": self.daemon_and_shim_killed,
            "two off": self.two_off,
            "leader killed in update": self.leader_killed_in_update,
            "changed while a daemon is off": self.changed_while_a_daemon_is_off,
            "unreliable cable": self.unreliable_cable,
            "killed while starting": self.killed_while_starting,
            "removed and killed": self.removed_and_killed,
        }

    def begin(self, machines: int = 3, managers: int = 3) -> None:
        self._manager_count = managers
        self.cluster.up(machines, managers)
        self.story.load_images()
        self._clean = {one.name: _traces(one) for one in self.cluster.machines}
        self.story.create(self.replicas)
        self.story.create_client()
        self._player.start()
        self.settle()

    def end(self) -> None:
        """Remove the demo's services and their network.

        Raises Broken if traces of them are left on a machine.
        """
        self._player.stop()
        self.story.remove()

        def left() -> list[str]:
            return [
                f"{machine.name}: {line}"
                for machine in self.cluster.machines
                for line in sorted(_traces(machine) - self._clean[machine.name])
            ]

        with contextlib.suppress(LabError):
            wait_until(lambda: not left(), "nothing is left", 15, 0.3)
        if lines := left():
            raise Broken("left:\n" + "\n".join(lines))

    def run(self, names: Sequence[str]) -> None:
        """Run the steps with these names, with `settle` after each. Raises Broken."""
        for name in names:
            began = time.monotonic()
            self._say(f"--- {name}")
            try:
                self.steps[name]()
                done = time.monotonic()
                self.settle()
            except LabError as error:
                raise Broken(f"after {name!r}: {error}") from error
            now = time.monotonic()
            self._say(f"    {name}: {done - began:.1f} s, settled {now - done:.1f} s later")

    # Steps

    def storm(self) -> None:
        """Cause each of `faults` once, while users work. Then let the users check their data."""
        self._stacks += 1
        managers = self._managers(self.cluster.machines)

        def given() -> tuple[object, ...]:
            return self.story, managers, random.Random(self._rng.random()), self._note

        operator = Operator(*given(), replicas=self.replicas, version=self.version)
        owner = Owner(*given(), stack=f"data{self._stacks}")
        users = [Clerk(*given()), operator, owner]
        resident = Resident(*given())
        resident.start()
        owner.deploy()
        self._check([owner])
        over = threading.Event()
        with ThreadPoolExecutor(len(users)) as pool:
            working = [pool.submit(user.work, over.is_set) for user in users]
            try:
                faults.cause(self.faults, self.cluster.machines, self._rng, self._note)
            finally:
                over.set()
        for each in working:
            each.result()
        self.replicas, self.version = operator.replicas, operator.version
        self._converge(self.cluster.machines)
        self._check([*users, resident])
        for user in (*users, resident):
            user.clean_up()

    def hiccups(self) -> None:
        """Cause each short fault once. No request may fail, and no task or job may be replaced."""
        self._spread()
        count = len(self.cluster.machines)
        self.story.shoal(
            self._manager(), "service", "create", "--name", "job", "--mode", "replicated-job",
            "--replicas", str(count), "--restart-condition", "none", "--no-resolve-image",
            "--entrypoint", "sleep", "--no-healthcheck", "--stop-signal", "SIGKILL", "--detach",
            images.web_name(1), "100000",
        )  # fmt: skip
        total = self.replicas + 2 + count  # with the client and the UDP server
        wait_until(lambda: self._runs_only_wanted(total), "the job runs", SETTLE_S)
        before = self._live_containers()
        for name in self._rng.sample(sorted(faults.HICCUPS), len(faults.HICCUPS)):
            candidates = [self.cluster.leader(), self.story.client_container()[0], self._any()]
            machine, lasts_s = self._rng.choice(candidates), self._rng.choice([2.5, 4, 7, 10])
            self._note(f"{machine.name}: {name}, for {lasts_s:g} s")
            answers = self.story.hiccup(machine, faults.HICCUPS[name](machine), lasts_s)
            self._converge(self.cluster.machines)
            self._wait_writable()
            if answers.failed:
                raise Broken(f"the hiccup lost requests: {answers.failures}")
            changed = before ^ self._live_containers()
            runs = self.story.manager.api.get("/tasks", filters={"service": ["job"]})
            if changed or len(runs) != count:
                raise Broken(f"the hiccup replaced tasks: {_short(changed)}\n{self.describe()}")
        self.story.shoal(self._manager(), "service", "rm", "job")

    def _wait_writable(self) -> None:
        """Reads do not show that a manager has found the leader: without one, they are stale."""
        began = time.monotonic()
        for manager in self._managers(self.cluster.machines):
            wait_until(partial(self.story.write, manager), f"{manager.name} takes a write", AGREE_S)
        self._note(f"all managers take writes after {time.monotonic() - began:.1f} s")

    def _runs_only_wanted(self, count: int) -> bool:
        """A count alone could take a replica that `_spread` is stopping for a starting task."""
        wanted = {
            task["Status"]["ContainerStatus"]["ContainerID"]
            for task in self.story.manager.api.get("/tasks")
            if task["Status"]["State"] == "running"
            if task["DesiredState"] in ("running", "complete")
        }
        return len(wanted) == count and wanted == self._live_containers()

    def _live_containers(self) -> set[str]:
        machines = self.cluster.machines
        return {row["Id"] for machine in machines for row in machine.api.get("/containers/json")}

    def volumes(self) -> None:
        """Type random commands about volumes, among faults, and check the promise for volumes."""
        self._stacks += 1
        stack, rng = f"files{self._stacks}", random.Random(self._rng.random())
        user = VolumeUser(self.cluster, self._manager_count, stack, rng, self._note)
        commands, records = user.work(self.volume_acts)
        self.volume_commands += commands
        self.volume_records += records
        self._check_logs(expected=_REMOVED)

    def _check(self, users: Sequence[User]) -> None:
        def agree() -> bool:
            if wrong := [text for user in users for text in user.wrong()]:
                raise LabError("\n".join(wrong))
            return True

        try:
            wait_until(agree, "users find what they have written", SETTLE_S, 0.1)
        except LabError as error:
            raise Broken(f"{error}\n{self.describe()}") from error

    def _note(self, text: str) -> None:
        """Print a line with the time, as the daemons' logs have it."""
        self._say(f"    {time.strftime('%H:%M:%S', time.gmtime())} {text}")

    def daemon_killed(self) -> None:
        machine = self._any()
        self._say(f"    {machine.name}")
        machine.kill_daemon()
        time.sleep(self._rng.choice([0.0, 0.5, 6.0]))
        machine.start_daemon()

    def leader_killed(self) -> None:
        leader = self.cluster.leader()
        self._say(f"    {leader.name}")
        leader.kill_daemon()
        survivor = next(one for one in self.cluster.machines if one is not leader)
        took = wait_until(lambda: self.story.write(survivor), "a write succeeds", 20, 0.01)
        self._say(f"    next write after {took:.2f} s")
        leader.start_daemon()

    def shim_killed(self) -> None:
        machine = self._any()
        self._say(f"    {machine.name}")
        shims = faults.shims(machine)
        if not shims:
            raise Broken(f"{machine.name} has no shim")
        faults.send(machine, "KILL", shims)
        time.sleep(0.3)

    def power_off(self) -> None:
        leader = self.cluster.leader()
        self._off(self._rng.choice([one for one in self.cluster.machines if one is not leader]))

    def leader_off(self) -> None:
        self._off(self.cluster.leader())

    def _spread(self) -> None:
        """Make sure that every machine has tasks.

        When a machine returns, other machines keep the tasks that replaced its own.
        """
        if len(self.story.spread()) < len(self.cluster.machines):
            for replicas in (1, self.replicas):
                self.story.shoal(
                    self._manager(), "service", "scale", "--detach", f"{SERVICE}={replicas}"
                )
                self.story.wait_running(replicas)

    def _off(self, machine: Machine) -> None:
        self._spread()
        had = self.story.spread()
        self._say(f"    {machine.name}, tasks {had}")
        survivor = next(one for one in self.cluster.machines if one is not machine)
        machine.kill()
        began = time.monotonic()
        wait_until(lambda: self.story.write(survivor), "a write succeeds", 20, 0.01)
        written = time.monotonic() - began
        self.story.wait_replaced(machine, self.replicas)
        replaced = time.monotonic() - began
        self._say(f"    next write after {written:.2f} s, replaced after {replaced:.2f} s")
        self._settle_without(machine)
        machine.start_daemon()

    def cable_cut(self, direction: Any) -> None:
        self._spread()
        machine = self._any()
        self._say(f"    {machine.name}")
        machine.cut(direction)
        if direction == "both":
            began = time.monotonic()
            self.story.wait_replaced(machine, self.replicas)
            self._say(f"    replaced after {time.monotonic() - began:.2f} s")
            self._settle_without(machine)
        else:
            time.sleep(self._rng.choice([1.0, 5.0, 15.0]))
        machine.heal()

    def drain(self) -> None:
        self._spread()
        machine = self._any()
        seconds, answers = self._drained(machine)
        self._say(f"    {machine.name} empty after {seconds:.1f} s, {answers.answered} requests")
        if answers.failed:
            raise Broken(f"draining {machine.name} lost requests: {answers.failures}")
        self.story.activate(machine)

    def _drained(self, machine: Machine) -> tuple[float, Answers]:
        other = next(one for one in self.cluster.machines if one is not machine)
        with self.story.load(other, f"http://{other.ip}:{PORT}/") as load:
            began = time.monotonic()
            node = self._node(machine)
            self.story.shoal(other, "node", "update", "--availability", "drain", node)
            self.story.wait_replaced(machine, self.replicas)
            seconds = time.monotonic() - began
            time.sleep(0.5)
        return seconds, load.answers

    def update(self) -> None:
        self.version = 3 - self.version
        entry, other = self.cluster.machines[0], self.cluster.machines[-1]
        with self.story.load(other, f"http://{entry.ip}:{PORT}/") as load:
            self.story.shoal(
                self._manager(), "service", "update", "--detach",
                "--image", images.web_name(self.version), SERVICE,
            )  # fmt: skip
            self.story.wait_updated()
        if load.answers.failed:
            raise Broken(f"the update lost requests: {load.answers.failures}")

    def udp_server_updated(self) -> None:
        for order in self._rng.sample(["stop-first", "start-first"], 2):
            self._player.update(self._manager(), order)
            self._player.check(self.cluster.machines)

    def scale(self) -> None:
        self.replicas = self._rng.choice([n for n in (2, 4, 6, 9, 12) if n != self.replicas])
        self._say(f"    to {self.replicas}")
        self.story.shoal(
            self._manager(), "service", "scale", "--detach", f"{SERVICE}={self.replicas}"
        )

    def service_recreated(self) -> None:
        machine = self._manager()
        self.story.shoal(machine, "service", "rm", SERVICE, CLIENT)
        wait_until(lambda: self._network_gone(machine), "the network can be removed", 20)
        self.version = 1
        self.story.create(self.replicas)
        self.story.create_client()

    def _network_gone(self, machine: Machine) -> bool:
        try:
            machine.api.delete("/networks/app")
        except ApiError as error:
            return error.status == 404
        return True

    def leave(self) -> None:
        machine = self._any()
        node = self._node(machine)
        self._say(f"    {machine.name}")
        machine.api.post("/swarm/leave", force="true")
        other = next(one for one in self.cluster.machines if one is not machine)
        wait_until(lambda: self._down(node, other), f"{machine.name} is down", 30)
        self._settle_without(machine)
        other.api.delete(f"/nodes/{node}", force="true")
        role = "manager" if machine in self._managers(self.cluster.machines) else "worker"
        self.cluster.join(machine, role, via=other)

    def all_off(self) -> None:
        for machine in self.cluster.machines:
            machine.kill()
        self.cluster.each(lambda machine: machine.start_daemon())

    def all_daemons_killed(self) -> None:
        """Kill all daemons. The containers continue, and the tasks are the same afterwards."""
        before = self._containers()
        self.cluster.each(lambda machine: machine.kill_daemon())
        self.cluster.each(lambda machine: machine.start_daemon())
        self._converge(self.cluster.machines)
        if self._containers() != before:
            raise Broken(f"the daemons' end cost containers: {_short(before - self._containers())}")

    def _containers(self) -> set[str]:
        running = self._running(self.cluster.machines[0])
        return {_container(task) for tasks in running.values() for task in tasks}

    def daemon_and_shim_killed(self) -> None:
        faults.cause(["daemon and keeper killed"], self.cluster.machines, self._rng, self._note)

    def two_off(self) -> None:
        """Switch off two machines. Without a quorum, the containers of the third one continue."""
        stays = self._any()
        self._say(f"    all but {stays.name}")
        others = [one for one in self.cluster.machines if one is not stays]
        self.cluster.each(lambda machine: machine.kill(), others)
        time.sleep(self._rng.choice([0.5, 5.0]))
        self.cluster.each(lambda machine: machine.start_daemon(), others)

    def leader_killed_in_update(self) -> None:
        self.version = 3 - self.version
        leader = self.cluster.leader()
        other = next(one for one in self.cluster.machines if one is not leader)
        self.story.shoal(
            other, "service", "update", "--detach",
            "--image", images.web_name(self.version), SERVICE,
        )  # fmt: skip
        time.sleep(self._rng.choice([0.1, 0.6]))
        leader.kill_daemon()
        time.sleep(self._rng.choice([0.0, 2.0]))
        leader.start_daemon()
        self.story.wait_updated()

    def changed_while_a_daemon_is_off(self) -> None:
        """Change the service while a daemon is stopped. It then starts with outdated tasks."""
        self._spread()
        machine = self._any()
        self._say(f"    {machine.name}")
        machine.kill_daemon()
        self.replicas = self._rng.choice([2, 3, 8])
        other = next(one for one in self.cluster.machines if one is not machine)
        wait_until(lambda: self._scaled(other), "the service is scaled", 10)
        if self._rng.random() < 0.5:
            wait_until(lambda: self._down(self._node_named(machine, other), other), "down", 20)
        machine.start_daemon()

    def _scaled(self, via: Machine) -> bool:
        self.story.shoal(via, "service", "scale", "--detach", f"{SERVICE}={self.replicas}")
        return True

    def unreliable_cable(self) -> None:
        machine = self._any()
        self._say(f"    {machine.name}")
        for _ in range(6):
            machine.cut(self._rng.choice(["both", "in", "out"]))
            time.sleep(self._rng.uniform(0.1, 2.5))
            machine.heal()
            time.sleep(self._rng.uniform(0.1, 1.0))

    def killed_while_starting(self) -> None:
        """Kill daemons and shims while they create containers."""
        self.replicas = self._rng.choice([n for n in (7, 10, 12) if n != self.replicas])
        for replicas in (1, self.replicas):
            self.story.shoal(
                self._manager(), "service", "scale", "--detach", f"{SERVICE}={replicas}"
            )
        for machine in self.cluster.machines:
            time.sleep(self._rng.uniform(0, 0.15))
            machine.kill_daemon()
            if self._rng.random() < 0.3:
                faults.send(machine, "KILL", faults.shims(machine))
        self.cluster.each(lambda machine: machine.start_daemon())

    def removed_and_killed(self) -> None:
        """Remove the services while daemons are killed, and create them again with equal names."""
        leader = self.cluster.leader()
        victim = self._rng.choice(self.cluster.machines)
        self._say(f"    {leader.name} and {victim.name}")
        self.story.shoal(leader, "service", "rm", SERVICE, CLIENT)
        time.sleep(self._rng.uniform(0, 0.3))
        leader.kill_daemon()
        victim.kill_daemon()
        self.cluster.each(lambda machine: machine.start_daemon())
        wait_until(lambda: self._network_gone(victim), "the network can be removed", 30)
        self.version = 1
        self.story.create(self.replicas)
        self.story.create_client()

    # Checks after the faults

    def settle(self) -> None:
        """Wait until the cluster has recovered from the last step, and check it. Raises Broken."""
        self._converge(self.cluster.machines)
        self._agree(self.cluster.machines)
        self._player.check(self.cluster.machines)
        self._check_logs()
        self._check_memory()

    def _settle_without(self, machine: Machine) -> None:
        rest = [one for one in self.cluster.machines if one is not machine]
        self._converge(rest)
        self._agree(rest)

    def _converge(self, machines: Sequence[Machine]) -> None:
        def converged() -> bool:
            ready = [
                node["Description"]["Hostname"]
                for node in machines[0].api.get("/nodes")
                if node["Status"]["State"] == "ready"
            ]
            names = {one.name for one in machines}
            # A new leader waits for an absent node, whose tasks count as running until then.
            hosts, running = self._names(machines[0]), self._running(machines[0]).values()
            used = {hosts.get(task["NodeID"]) for tasks in running for task in tasks}
            return used <= names == set(ready) and all(map(self._runs, self._managers(machines)))

        try:
            wait_until(converged, "the cluster is as it should be", SETTLE_S, 0.05)
        except LabError as error:
            raise Broken(f"{error}\n{self.describe()}") from error

    def _runs(self, machine: Machine) -> bool:
        tasks = self._running(machine)
        slots = [task["Slot"] for task in tasks[SERVICE]]
        versions = {task["Spec"]["ContainerSpec"]["Image"] for task in tasks[SERVICE]}
        return (
            len(slots) == len(set(slots)) == self.replicas
            and versions == {images.web_name(self.version)}
            and len(tasks[CLIENT]) == len(tasks[GAME]) == 1
        )

    def _running(self, machine: Machine) -> dict[str, list[dict[str, Any]]]:
        found = {}
        for service in (SERVICE, CLIENT, GAME):
            tasks = machine.api.get(
                "/tasks", filters={"service": [service], "desired-state": ["running"]}
            )
            found[service] = [task for task in tasks if task["Status"]["State"] == "running"]
        return found

    def _agree(self, machines: Sequence[Machine]) -> None:
        began, last = time.monotonic(), list[str]()
        while wrong := self._wrong(machines):
            if time.monotonic() - began > AGREE_S * patience():
                raise Broken("\n".join([*wrong, self.describe()]))
            if wrong != last:
                self._say(f"    {time.monotonic() - began:.1f}: {wrong[:3]}")
            last = wrong
        took = time.monotonic() - began
        if last and took > 2:
            self._say(f"    agreed only after {took:.1f} s: {last[:3]}")

    def _wrong(self, machines: Sequence[Machine]) -> list[str]:
        """Return a text for each container or answer that does not match the running tasks."""
        tasks = self._running(machines[0])
        wrong = self._wrong_containers(machines, tasks) + self._wrong_addresses(machines[0])
        wrong += [] if len(tasks[CLIENT]) == 1 else ["no client"]
        if wrong or not self._runs(machines[0]):
            return wrong or ["the tasks have changed"]
        alive = {_container(task)[:12] for task in tasks[SERVICE]}
        requests = 10 * len(alive)  # enough for each task to get at least one request
        with ThreadPoolExecutor(len(machines)) as pool:
            asked = pool.map(lambda one: self.story.ask_port(one, requests), machines)
            for machine, answers in zip(machines, asked, strict=True):
                wrong += _wrong_answers(f"port of {machine.name}", answers, alive)
        client = tasks[CLIENT][0]
        where = self.cluster.machine(self._names(machines[0])[client["NodeID"]])
        if wrong:
            return wrong
        answers = self._ask_virtual_ip(where, _container(client), requests)
        wrong = _wrong_answers(f"virtual IP on {where.name}", answers, alive)
        return wrong + _wrong_names(where, client, tasks[SERVICE])

    def _ask_virtual_ip(self, machine: Machine, container: str, requests: int) -> Answers:
        script = (
            f"i=0; while [ $i -lt {requests} ]; do timeout 5 wget -q -O - http://{SERVICE}/ || "
            "echo FAILED; i=$((i+1)); done"
        )
        out = self.story.shoal(
            machine, "container", "exec", container, "sh", "-c", script, quiet=True
        )
        lines = [line for line in out.splitlines() if line.strip()]
        return Answers(
            answers={line: lines.count(line) for line in lines if line != "FAILED"},
            failures={"FAILED": lines.count("FAILED")} if "FAILED" in lines else {},
        )

    def _wrong_containers(
        self, machines: Sequence[Machine], tasks: dict[str, list[dict[str, Any]]]
    ) -> list[str]:
        names, wrong = self._names(machines[0]), []
        for machine in machines:
            there = {row["Id"] for row in machine.api.get("/containers/json")}
            due = {
                _container(task)
                for running in tasks.values()
                for task in running
                if names[task["NodeID"]] == machine.name
            }
            if there != due:
                wrong.append(
                    f"{machine.name}: containers of no task {_short(there - due)},"
                    f" tasks without container {_short(due - there)}"
                )
        return wrong

    def _wrong_addresses(self, machine: Machine) -> list[str]:
        owners: dict[tuple[str, str], list[str]] = {}
        for task in machine.api.get("/tasks"):
            if task["Status"]["State"] in ("running", "starting", "ready", "preparing"):
                for attachment in task.get("NetworksAttachments") or []:
                    network = attachment["Network"]["ID"]
                    for address in attachment["Addresses"]:
                        owners.setdefault((network, address), []).append(task["ID"])
        return [f"{where} belongs to {ids}" for where, ids in owners.items() if len(ids) > 1]

    def _check_logs(self, expected: str = "") -> None:
        bad = []
        for machine in self.cluster.machines:
            data = machine.log.read_bytes()
            new = data[self._read.get(machine.name, 0) :]
            self._read[machine.name] = len(data)
            lines = new.decode(errors="replace").splitlines()
            lines = [line for line in lines if not (expected and expected in line)]
            bad += [f"{machine.name}: {line}" for line in lines if _BAD_LINE.search(line)]
        if bad:
            raise Broken("the logs have errors:\n" + "\n".join(bad[:20]))

    def _check_memory(self) -> None:
        sizes = {one.name: _resident(one) for one in self.cluster.machines}
        self._say("    MB: " + " ".join(f"{name} {size >> 20}" for name, size in sizes.items()))
        for name, size in sizes.items():
            if size > MEMORY_MAX:
                raise Broken(f"the daemon of {name} takes {size >> 20} MB")

    def describe(self) -> str:
        """Return the nodes and tasks as text, to find the reason of a failure."""
        lines = []
        for machine in self._managers(self.cluster.machines):
            try:
                lines += [_node_line(machine, n) for n in machine.api.get("/nodes", deadline_s=3)]
                lines += map(_task_line, machine.api.get("/tasks", deadline_s=3))
            except LabError as error:
                lines.append(f"{machine.name}: {error}")
        return "\n".join(lines)

    # Helpers

    def _any(self) -> Machine:
        return self._rng.choice(self.cluster.machines)

    def _manager(self) -> Machine:
        return self._rng.choice(self._managers(self.cluster.machines))

    def _managers(self, machines: Sequence[Machine]) -> list[Machine]:
        first = {machine.name for machine in self.cluster.machines[: self._manager_count]}
        return [machine for machine in machines if machine.name in first]

    def _names(self, machine: Machine) -> dict[str, str]:
        return {one["ID"]: one["Description"]["Hostname"] for one in machine.api.get("/nodes")}

    def _node(self, machine: Machine) -> str:
        """Return the node id of a machine."""
        node: str = machine.api.get("/info")["Swarm"]["NodeID"]
        return node

    def _node_named(self, machine: Machine, via: Machine) -> str:
        return next(id for id, name in self._names(via).items() if name == machine.name)

    def _down(self, node: str, via: Machine) -> bool:
        state: str = via.api.get(f"/nodes/{node}")["Status"]["State"]
        return state == "down"


def _wrong_answers(what: str, answers: Answers, alive: set[str]) -> list[str]:
    heard = {text.split()[0] for text in answers.answers}
    wrong = []
    if answers.failures:
        wrong.append(f"{what}: {answers.failures}")
    if heard != alive:
        wrong.append(f"{what}: dead {_short(heard - alive)}, silent {_short(alive - heard)}")
    return wrong


def _wrong_names(
    machine: Machine, client: dict[str, Any], tasks: Sequence[dict[str, Any]]
) -> list[str]:
    """Return a text if the client's DNS server does not name exactly `tasks` for the service."""
    pid = machine.api.get(f"/containers/{_container(client)}/json")["State"]["Pid"]
    ask = f"busybox nslookup -type=a tasks.{SERVICE}. 127.0.0.11 || true"
    out = machine.exec("nsenter", f"--net=/proc/{pid}/ns/net", "sh", "-c", ask)
    named = set(re.findall(r"^Address: ([\d.]+)$", out, re.MULTILINE))
    due = {
        attachment["Addresses"][0].partition("/")[0]
        for task in tasks
        for attachment in task["NetworksAttachments"]
        if attachment["Network"]["Spec"]["Name"] == "app"
    }
    if named == due:
        return []
    return [f"DNS on {machine.name}: dead {sorted(named - due)}, missing {sorted(due - named)}"]


def _node_line(machine: Machine, node: dict[str, Any]) -> str:
    name, status = node["Description"]["Hostname"], node["Status"]
    return f"{machine.name} sees {name} {node['ID'][:8]} {status} {node['Spec']['Availability']}"


def _task_line(task: dict[str, Any]) -> str:
    status = task["Status"]
    return (
        f"  {task['ID'][:8]} of {task['ServiceID'][:8]} slot {task.get('Slot')} "
        f"on {task.get('NodeID', '')[:8]} {status['State']} wanted {task['DesiredState']} "
        f"container {_container(task)[:12]} {status.get('Message', '')} {status.get('Err', '')}"
    )


def _container(task: dict[str, Any]) -> str:
    status: dict[str, str] = task["Status"].get("ContainerStatus") or {}
    return status.get("ContainerID", "")


def _short(names: set[str]) -> list[str]:
    return sorted(name[:12] for name in names)


def _traces(machine: Machine) -> set[str]:
    """Return a machine's links, mounts, nftables lines, processes and files, as one line each.

    Lines that every node has are left out.
    """
    state, run = machine.state_dir, machine.run_dir
    script = (
        "ip -o link | sed -E 's/^[0-9]+: /link /; s/@.*//; s/ <.*//';"
        f"awk '{{print \"mount\", $5}}' /proc/self/mountinfo | grep '{machine.directory}';"
        "nft --stateless list ruleset | sed 's/^/nft /';"
        "ps -eo args= | sed 's/^/process /';"
        f"find {state}/containers {state}/network/sandboxes {state}/network/overlays {run}/netns "
        "-mindepth 1 2>/dev/null | sed 's/^/file /'"
    )
    lines = {
        line for line in machine.exec("sh", "-c", script).splitlines() if not _OWN.search(line)
    }
    namespaces = {line for line in lines if _NAMESPACE.search(line)}
    # one network namespace is always kept ready for the next sandbox; it has a file and a mount
    is_next = len(namespaces) == 2
    return lines - namespaces if is_next else lines


def _resident(machine: Machine) -> int:
    daemon = machine.daemon
    if daemon is None:
        raise Broken(f"{machine.name} has no daemon")
    for line in Path(f"/proc/{daemon.pid}/status").read_text().splitlines():
        if line.startswith("VmRSS:"):
            return int(line.split()[1]) << 10
    raise Broken(f"{machine.name}: no VmRSS")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--prefix", default="chaos")
    parser.add_argument("--seed", type=int, default=random.randrange(1_000_000))
    parser.add_argument("--steps", type=int, default=20)
    parser.add_argument("--machines", type=int, default=3)
    parser.add_argument("--managers", type=int, default=3)
    parser.add_argument("--acts", type=int, default=VOLUME_ACTS, help="length of the step volumes")
    parser.add_argument("--keep", action="store_true", help="leave a broken cluster as it is")
    parser.add_argument("names", nargs="*", help="these steps instead of random ones")
    given = parser.parse_args()
    say = partial(print, flush=True)
    size = ["--machines", str(given.machines), "--managers", str(given.managers)]
    size += ["--acts", str(given.acts)]
    more = shlex.join([*size, *(given.names or ["--steps", str(given.steps)])])
    again = f"make chaos SEED={given.seed} ARGS={shlex.quote(more)}"
    say(again)
    rng = random.Random(given.seed)
    cluster = Cluster(given.prefix)
    cluster.down()
    chaos = Chaos(cluster, rng, say)
    chaos.volume_acts = given.acts
    short = sorted(set(chaos.steps) - {STORM, HICCUPS, VOLUMES})
    others = itertools.cycle(rng.sample(short, len(short)))
    long = itertools.cycle([STORM, HICCUPS, VOLUMES, STORM, STORM])
    names = given.names or [next(others if n % 2 else long) for n in range(given.steps)]
    if unknown := set(names) - set(chaos.steps):
        parser.error(f"no step {min(unknown)!r}; there are: {', '.join(chaos.steps)}")
    keep = given.keep
    try:
        chaos.begin(given.machines, given.managers)
        chaos.run(names)
        chaos.end()
        keep = False
    except (Broken, LabError, DaemonEnded) as error:
        say(f"BROKEN: {error}\nTo repeat it (add --keep to ARGS to keep the machines): {again}")
        sys.exit(1)
    finally:
        if not keep:
            cluster.down()
    if chaos.volume_commands:
        records = f"{chaos.volume_records} acknowledged records"
        say(f"{VOLUMES}: {chaos.volume_commands} commands, {records}")
    say(f"seed {given.seed}: {len(names)} steps, and nothing is broken")


if __name__ == "__main__":
    main()
