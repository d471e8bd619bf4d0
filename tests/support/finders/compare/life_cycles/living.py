"""Takes one project through its steps on a site, and returns what a visitor sees after each."""

import contextlib
import os
import subprocess
import sys
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from lab.api import ApiError, wait_until
from lab.machine import Machine
from lab.namespaces import LabError
from tests.support.finders.compare.life_cycles import cases, images
from tests.support.finders.compare.life_cycles.cases import Case, Step
from tests.support.finders.compare.life_cycles.differences import Seen
from tests.support.finders.compare.life_cycles.sites import Site
from tests.support.finders.compare.life_cycles.switch_registry import REGISTRY
from tests.support.finders.compare.witness import Witness
from tests.support.lab.docker_cli import NEWEST_PLUGINS
from tests.support.lab.hidden_files import laptop_directory
from tests.support.paths import ROOT

_DEADLINE_S = 420  # only what never happens takes this long
_POLL_S = 1.0
_STATES = ("began", "ready", "stopped", "completed")  # each other report is a mishap


class _Container(NamedTuple):
    machine: Machine
    id: str


def observe(case: Case, name: str, site: Site) -> list[Seen]:
    """Return what was seen after each step, up to the first one that has an error."""
    seen: list[Seen] = []
    try:
        with Witness(site.cluster.directory / f"witness-{name}", images.PROGRAM) as witness:
            project = _Project(case, name, site, witness)
            for number in range(len(case.steps)):
                seen.append(project.take_step(number))
                if seen[-1].error:
                    break
            project.remove()
    finally:
        site.leave()
    return seen


class _Project:
    """A project's directory, and the commands that its owner types."""

    def __init__(self, case: Case, name: str, site: Site, witness: Witness) -> None:
        self._case = case
        self._name = name
        self._site = site
        self._witness = witness
        self._directory = laptop_directory(site.cluster) / name
        self._output = ""
        self._first_event = 0
        (self._directory / "files").mkdir(parents=True)
        if case.sqlite == "file":
            (self._directory / "files/app.db").touch()
        site.images.push(images.app(case), f"{name}/app", "1")
        self._push_database(build=1)

    def take_step(self, number: int) -> Seen:
        step = self._case.steps[number]
        self._output = ""
        self._first_event = len(self._witness.events())
        self._write_files(list(self._case.steps[: number + 1]))
        rows: dict[str, list[str]] = {}
        error = ""
        try:
            returning = self._act(step)
            wait_until(lambda: self._is_ready(returning), "all are ready", _DEADLINE_S, _POLL_S)
            rows = self._visit(f"step-{number}")
        except (LabError, subprocess.TimeoutExpired) as failure:
            error = f"{failure}\n{self._state()}"
        events = self._witness.events()
        new = events[self._first_event :]
        servers = self._case.servers
        return Seen(
            rows=rows,
            runs={e.service: e.version for e in events if e.service in servers},
            began=sorted(e.service for e in new if e.what == "began" and e.service in servers),
            mishaps=sorted({f"{e.service} {e.what}" for e in new if e.what not in _STATES}),
            error=error,
            output=self._output,
        )

    def remove(self) -> None:
        """End the containers, whose health checks would slow down the rest of the batch."""
        with contextlib.suppress(LabError, subprocess.TimeoutExpired):
            if self._site.is_oracle:
                self._run("stop", "--timeout", "1")
            else:
                self._run("rm", self._name)

    def _write_files(self, done: list[Step]) -> None:
        shared = self._witness.directory
        file = cases.compose_file(self._case, f"{REGISTRY}/{self._name}", str(shared), done)
        (self._directory / "compose.yaml").write_text(yaml.safe_dump(file))
        db_check = self._case.db_check
        checks = {"setup": db_check, "recovery": db_check, "migration": self._case.app_check}
        for phase, check in checks.items():
            (shared / f"slow-{phase}").unlink(missing_ok=True)
            if check and done[-1].is_slow:
                (shared / f"slow-{phase}").write_text(f"{check.unhealthy_s + 8:.0f}")

    def _push_database(self, build: int) -> None:
        image = images.database(self._case, build)
        self._site.images.push(image, f"{self._name}/{self._case.image}", "stable")

    def _act(self, step: Step) -> list[str]:
        """Cause the step's event. Return the services that have to start because of it."""
        if step.action == "moved tag":
            self._push_database(build=2)
        if step.action in ("start", "variable", "moved tag"):
            self._deploy()
            return self._case.servers if step.action == "start" else [step.service or "app"]
        if step.action == "restart":
            stack = [] if self._site.is_oracle else [self._name]
            self._require(self._run("restart", *stack, step.service))
            return [step.service]
        if step.action == "crash":
            self._crash(step.service)
            ended = [step.service]
        else:
            self._site.reboot()
            ended = self._case.servers
        if not all(self._returns_by_itself(service, step) for service in ended):
            self._deploy(keep_images=True)
        return ended

    def _returns_by_itself(self, service: str, step: Step) -> bool:
        policy = self._case.restart_policy(service)
        if not self._site.is_oracle:
            return policy != "no"
        if policy == "on-failure":
            return step.action == "crash"
        return policy in ("always", "unless-stopped")

    def _deploy(self, *, keep_images: bool = False) -> None:
        """Deploy the project. If a slow database fails that, wait for it, and deploy again."""
        if self._site.is_oracle:
            command = ["up", "--detach", *(["--pull", "never"] if keep_images else [])]
        else:
            command = ["deploy", *(["--resolve-image", "changed"] if keep_images else [])]
        done = self._run(*command)
        # matches text: both commands' reports of a failed health check
        if done.returncode != 0 and "healthy" in done.stdout:
            wait_until(self._is_database_healthy, "db is healthy", _DEADLINE_S, _POLL_S)
            done = self._run(*command)
        self._require(done)

    def _run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        program = [str(Path(sys.executable).with_name("shoal")), "stack"]
        if self._site.is_oracle:
            program = [str(NEWEST_PLUGINS / "docker-compose"), "--progress", "quiet"]
        host = self._site.cluster.machines[0].host
        env = {
            "PATH": os.environ["PATH"],
            "HOME": str(self._directory.with_name(f"home-{self._name}")),
            "PYTHONPATH": str(ROOT),  # the command has the code of the daemons
            "DOCKER_HOST": host,
            "SHOAL_HOST": host,
            "COMPOSE_PROJECT_NAME": self._name,
        }
        done = subprocess.run(
            [*program, *arguments],
            cwd=self._directory,
            env=env,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=2 * _DEADLINE_S,
            check=False,
        )
        self._output += done.stdout
        return done

    def _require(self, done: subprocess.CompletedProcess[str]) -> None:
        if done.returncode != 0:
            raise LabError(f"the command ended with exit code {done.returncode}")

    def _containers(self, service: str, **filters: list[str]) -> list[_Container]:
        label = [f"com.docker.swarm.service.name={self._name}_{service}"]
        if self._site.is_oracle:
            project = f"com.docker.compose.project={self._name}"
            label = [project, f"com.docker.compose.service={service}"]
        return [
            _Container(machine, entry["Id"])
            for machine in self._site.cluster.machines
            for entry in machine.api.get("/containers/json", filters={"label": label, **filters})
        ]

    def _is_database_healthy(self) -> bool:
        return bool(self._containers("db", health=["healthy"]))

    def _crash(self, service: str) -> None:
        """Kill the service's main process, and wait until the daemon has noticed that."""
        containers = self._containers(service)
        if len(containers) != 1:
            raise LabError(f"{service} has {len(containers)} containers")
        machine, container_id = containers[0]

        def inspect() -> Any:
            return machine.api.get(f"/containers/{container_id}/json")

        def is_noticed() -> bool:
            if self._site.is_oracle:
                return bool(inspect()["State"]["Pid"] != before["State"]["Pid"])
            task = before["Config"]["Labels"]["com.docker.swarm.task.id"]
            return bool(machine.api.get(f"/tasks/{task}")["Status"]["State"] == "failed")

        before = inspect()
        machine.exec("kill", "-9", str(before["State"]["Pid"]))
        wait_until(is_noticed, f"the crash of {service} is noticed", _DEADLINE_S, _POLL_S)

    def _is_ready(self, returning: list[str]) -> bool:
        """Say whether `returning` have started in this step, and no program is still at work."""
        events = self._witness.events()
        ready = {event.service for event in events[self._first_event :] if event.what == "ready"}
        states = {event.service: event.what for event in events if event.what in _STATES}
        return ready >= set(returning) and set(states.values()) <= {"ready", "completed"}

    def _visit(self, row: str) -> dict[str, list[str]]:
        """Let `app` add `row` to each database, and return their rows."""
        rows: dict[str, list[str]] = {}

        def answers() -> bool:
            for machine, container_id in self._containers("app"):
                command = ["sh", "/witness/program", "visit", row]
                body = {"Cmd": command, "AttachStdout": True, "Tty": True}
                made = machine.api.post(f"/containers/{container_id}/exec", body)
                output = machine.api.post(f"/exec/{made['Id']}/start", {"Tty": True})
                for line in str(output or "").splitlines():
                    database, *names = line.split()
                    # When a repeated `setup` writes its row is a matter of chance.
                    rows[database] = sorted(set(names) - {"initiated"})
            return "db" in rows and ("sqlite" in rows or not self._case.sqlite)

        wait_until(answers, "app reaches its data", _DEADLINE_S, _POLL_S)
        return rows

    def _state(self) -> str:
        events = [" ".join(event) for event in self._witness.events()[self._first_event :]]
        with contextlib.suppress(ApiError, subprocess.TimeoutExpired):
            self._run("ps", "--all" if self._site.is_oracle else self._name)
        return f"reports: {', '.join(events[-20:])}"
