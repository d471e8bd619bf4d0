"""The site on a lab of three managers, and the state from which each row begins."""

import contextlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from bench.faults import stacks, visitors
from lab import release
from lab.api import patience, wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from lab.namespaces import LabError

Task = dict[str, Any]
SOLO, DB, WEB, FRONT, JOB = "site_solo", "site_db", "site_web", "site_front", "job"
EXTRA = "extra_app"
REPLICAS = {SOLO: 1, DB: 1, WEB: 3, FRONT: 3}
POLL_S = 0.25


class Site:
    """`home` runs the database, `solo` and the job. `code` is the directory of a release."""

    has_visitors = True

    def __init__(self, cluster: Cluster, code: Path = release.PRESENT) -> None:
        self.cluster = cluster
        self._code = code
        self._release = 0
        cluster.prepare(3)
        # `manager` gets all commands. It leads, unless `home` has to.
        self.manager, self.home, self.third = cluster.machines

    def up(self) -> None:
        self.cluster.each(self._start)
        self.cluster.up(3)
        self.cluster.load(*stacks.archives())
        with self.place_at_home():
            self.deploy("site", "--detach")
            self.wait_running(DB)

    def restore(self, *, home_leads: bool) -> None:
        """Undo the last row, and start the job anew."""
        for machine in self.cluster.machines:
            self._start(machine)
            machine.heal()
        self.cluster.wait_ready(3)
        for machine in self.cluster.machines:
            self._update_node(machine, Availability="active", Role="manager")
        self._elect(self.home if home_leads else self.manager)
        if JOB in self._service_names().values():
            self.manager.api.delete(f"/services/{JOB}")
        if EXTRA in self._service_names().values():
            self.shoal("stack", "rm", "extra")
        with self.place_at_home():
            self.manager.api.post("/services/create", stacks.job())
            for service in (SOLO, DB):
                if [self.machine_of(task) for task in self.wanted(service)] != [self.home]:
                    self.scale(service, 0)
                    self.scale(service, 1)
            # Swarm sometimes starts two tasks for it.
            wait_until(lambda: "running" in map(state, self.tasks(JOB)), "the job runs", 90, POLL_S)
        for service, count in REPLICAS.items():
            self.wait_running(service, count)

    def wait_answers(self, kinds: Sequence[str]) -> None:
        """Wait for a series of answers at each node. It rids the pools of dead connections."""

        def all_answer() -> bool:
            for machine in self.cluster.machines * 3:
                for kind in kinds:
                    if (answer := visitors.ask(self.cluster, machine, kind)).status != 200:
                        raise LabError(f"{kind} at {machine.name}: {answer.status} {answer.text}")
            return True

        wait_until(all_answer, "the site answers", 60, POLL_S)

    def shoal(self, *words: str) -> str:
        """Run the release's command, and return all its output. Raises LabError if it fails."""
        return self._run([sys.executable, "-m", "cli.main"], words)

    def deploy(self, stack: str, *flags: str) -> str:
        """Deploy a new release of the stack `site` or `blog`, and return the output."""
        self._release += 1
        number, directory = self._release, self._project_directory(stack)
        project = stacks.site(number) if stack == "site" else stacks.blog(number, directory)
        return self._deploy(stack, project, *flags)

    def deploy_extra(self, project: dict[str, Any]) -> None:
        """Deploy the stack of `EXTRA`, which lasts for one row."""
        self._deploy("extra", project)

    def _project_directory(self, stack: str) -> Path:
        directory = self.cluster.directory / stack
        directory.mkdir(exist_ok=True)
        return directory

    def _deploy(self, stack: str, project: dict[str, Any], *flags: str) -> str:
        file = self._project_directory(stack) / "compose.yaml"
        file.write_text(json.dumps(project))
        return self.shoal("stack", "deploy", "--resolve-image=never", f"-c{file}", *flags, stack)

    def advises(self, *command: str) -> bool:
        """Whether a remedy of `shoal why` has a command that begins with these words."""
        return any(
            tuple(part.get("Command", ())[1 : len(command) + 1]) == command
            for problem in self.manager.api.get("/shoal/problems")
            for part in problem.get("RemedyParts", ())
        )

    def place_at_home(self) -> contextlib.AbstractContextManager[None]:
        """Pause the other nodes. Unlike a constraint, this leaves new tasks free to move later."""
        return self.pause(self.manager, self.third)

    @contextlib.contextmanager
    def pause(self, *machines: Machine) -> Iterator[None]:
        for machine in machines:
            self._update_node(machine, Availability="pause")
        yield
        for machine in machines:
            self._update_node(machine, Availability="active")

    def reboot(self, machine: Machine) -> None:
        """Unlike `Machine.reboot`, this starts the site's own release again."""
        if (daemon := machine.daemon) is not None:
            daemon.signal(signal.SIGPWR)
        wait_until(lambda: machine.daemon is None, f"{machine.name} shuts down", 60, POLL_S)
        machine.halt()
        self._start(machine)

    def scale(self, service: str, count: int) -> None:
        self._update(f"/services/{service}", Mode={"Replicated": {"Replicas": count}})
        self.wait_running(service, count)

    def wait_running(self, service: str, count: int = 1) -> None:
        """Wait for the tasks of `service`, and spare `solo` its slow start."""

        def all_run() -> bool:
            tasks = self.wanted(service)
            for task in tasks:
                if service == SOLO and state(task) == "starting":
                    self.hurry(task)
            return list(map(state, tasks)) == ["running"] * count

        wait_until(all_run, f"{count} tasks of {service} run", 90, POLL_S)

    def wait_successor(self, service: str, *states: str) -> None:
        """Wait until a task of `service` has one of `states` on another machine than `home`."""

        def exists() -> bool:
            tasks = [task for task in self.wanted(service) if state(task) in states]
            return any(self.machine_of(task) is not self.home for task in tasks)

        wait_until(exists, f"a successor of {service} is {states[0]}", 90, POLL_S)

    def hurry(self, task: Task) -> None:
        """End the start of `solo`, or the work of the job."""
        machine = self.machine_of(task)
        machine.exec("touch", f"/proc/{self.pid(task, machine)}/root/tmp/go")

    def pid(self, task: Task, machine: Machine) -> int:
        """Return the id that the task's process has inside `machine`."""
        filters = {"label": [f"com.docker.swarm.task.id={task['ID']}"]}
        for row in machine.api.get("/containers/json", filters=filters):
            if pid := int(machine.api.get(f"/containers/{row['Id']}/json")["State"]["Pid"]):
                return pid
        raise LabError(f"task {task['ID']} does not run on {machine.name}")

    def tasks(self, service: str) -> list[Task]:
        return list(self.manager.api.get("/tasks", filters={"service": [service]}))

    def wanted(self, service: str) -> list[Task]:
        return list(filter(_is_wanted, self.tasks(service)))

    def services_by_task(self) -> dict[str, str]:
        """Return the service's name for the id of each task that a node should run."""
        names, tasks = self._service_names(), self.manager.api.get("/tasks")
        kept = filter(_is_wanted, tasks)
        return {task["ID"]: names[task["ServiceID"]] for task in kept if task["ServiceID"] in names}

    def machine_of(self, task: Task) -> Machine:
        node = self.manager.api.get(f"/nodes/{task['NodeID']}")
        return self.cluster.machine(node["Description"]["Hostname"])

    def wait_node(self, machine: Machine, wanted: str) -> None:
        def has_state() -> bool:
            return bool(self.manager.api.get(f"/nodes/{machine.name}")["Status"]["State"] == wanted)

        wait_until(has_state, f"{machine.name} is {wanted}", 60, POLL_S)

    def wait_demoted(self, machine: Machine) -> None:
        def is_worker() -> bool:
            return not machine.api.get("/info")["Swarm"].get("ControlAvailable")

        wait_until(is_worker, f"{machine.name} is a worker", 60, POLL_S)

    def _service_names(self) -> dict[str, str]:
        return {one["ID"]: one["Spec"]["Name"] for one in self.manager.api.get("/services")}

    def _start(self, machine: Machine) -> None:
        machine.start_daemon(code=self._code)

    def _elect(self, wanted: Machine) -> None:
        """Cause elections until `wanted` wins one."""

        def leads() -> bool:
            managers = [node.get("ManagerStatus") or {} for node in self.cluster.nodes()]
            if any(manager.get("Reachability") != "reachable" for manager in managers):
                return False
            leader = self.cluster.leader()
            if leader is not wanted:
                self._depose(leader)
            return leader is wanted

        wait_until(leads, f"{wanted.name} leads", 180, POLL_S)
        self.cluster.wait_ready(3)

    def _depose(self, leader: Machine) -> None:
        leader.kill_daemon()
        try:
            wait_until(lambda: self.cluster.leader() is not leader, "another one leads", 60, POLL_S)
        finally:
            self._start(leader)

    def _update_node(self, machine: Machine, **fields: object) -> None:
        self._update(f"/nodes/{machine.name}", **fields)

    def _update(self, path: str, **fields: object) -> None:
        def is_stored() -> bool:
            found = self.manager.api.get(path)
            if (spec := found["Spec"] | fields) != found["Spec"]:
                self.manager.api.post(f"{path}/update", spec, version=found["Version"]["Index"])
            return True

        wait_until(is_stored, f"{path} has {fields}", 60, POLL_S)

    def _run(self, program: Sequence[str], words: Sequence[str]) -> str:
        host = self.manager.host
        done = subprocess.run(
            ["timeout", "--verbose", f"{120 * patience():g}", *program, *words],
            cwd=self._code,
            env={**os.environ, "SHOAL_HOST": host, "DOCKER_HOST": host},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        if done.returncode != 0:
            last_lines = " ".join(done.stdout.splitlines()[-3:])
            raise LabError(f"`{' '.join(words[:2])}` failed: {last_lines}")
        return done.stdout


class SwarmSite(Site):
    """The same tasks on Docker Swarm. It has no routes, and its load balancer needs IPVS."""

    has_visitors = False

    def deploy(self, stack: str, *flags: str) -> str:
        project = stacks.site(1)
        project["version"] = "3.8"
        for service in project["services"].values():
            service.pop("ports", None)
            service["deploy"] = service.get("deploy", {}) | {"endpoint_mode": "dnsrr"}
            del service["healthcheck"]["start_interval"]  # Debian 12's Docker does not know it
        file = self.cluster.directory / "compose.yaml"
        file.write_text(json.dumps(project))
        return self._run(
            ["docker"], ["stack", "deploy", "--resolve-image=never", f"-c{file}", stack]
        )

    def advises(self, *command: str) -> bool:
        return False

    def _elect(self, wanted: Machine) -> None:
        """Give the leader the part of `wanted`. Swarm's database does not stay with its volume."""
        leader = wanted

        def finds_leader() -> bool:
            nonlocal leader
            leader = self.cluster.leader()
            return True

        wait_until(finds_leader, "there is a leader", 60, POLL_S)
        swap = {wanted: leader, leader: wanted}
        machines = (self.manager, self.home, self.third)
        self.manager, self.home, self.third = (swap.get(one, one) for one in machines)


def state(task: Task) -> str:
    return str(task["Status"]["State"])


def _is_wanted(task: Task) -> bool:
    return task["DesiredState"] in ("ready", "running", "complete") and bool(task.get("NodeID"))
