"""Takes the project of a case through its steps, with Compose or with Shoal."""

import abc
import contextlib
import json
import os
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from msgspec.structs import replace

from lab import routes
from lab.api import wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from lab.namespaces import LabError
from tests.support.finders.compare.image_volumes import cases
from tests.support.finders.compare.image_volumes.cases import Case, Step, Version
from tests.support.finders.compare.image_volumes.seen import Seen
from tests.support.finders.release_finder.commands import Shoal
from tests.support.lab.docker_cli import NEWEST_PLUGINS
from tests.support.lab.hidden_files import laptop_directory

DEADLINE_S = 240  # only what never happens takes this long
_POLL_S = 1.0
_BETWEEN_REQUESTS_S = 0.5
_ATTEMPTS = 3  # of a broken shop, before somebody rolls it back


class _Container(NamedTuple):
    machine: Machine
    id: str


class Project(abc.ABC):
    """`seen` has the result of each step that has begun. An error ends the life cycle."""

    _label: str  # of containers; its value is the project's name
    # Whether the program refuses a dump that is too new, or a PID file. Oracles would stay down.
    checks_files = False

    def __init__(self, case: Case, name: str, cluster: Cluster) -> None:
        self.seen: list[Seen] = []
        self._case = case
        self._name = name
        self._host = f"{name}.test"
        self._cluster = cluster
        self._directory = laptop_directory(cluster) / name
        self._directory.mkdir(parents=True)
        (self._directory / "mounted.conf").write_text("mounted\n")

    @property
    def next_action(self) -> str:
        """The action of the next step, or "" at the end."""
        if len(self.seen) == len(self._case.steps) or any(seen.error for seen in self.seen):
            return ""
        return self._case.steps[len(self.seen)].action

    def take_step(self) -> None:
        self.begin_step()
        self.finish_step()

    def begin_step(self) -> None:
        """Let the task write, and do the action, except a drain, which all projects share."""
        number = len(self.seen)
        step = self._case.steps[number]
        self.seen.append(Seen())
        with self._noting_errors():
            if step.write and self._case.shop:
                self._ask_shop(self._only(), step.write.path)
            elif step.write:
                words = step.write.command, step.write.path, f"write {number}"
                self._exec(self._only(), "/bin/program", *words)
            if step.action == "crash":
                self._crash()
            elif step.action != "drain":
                self._change(step)

    def finish_step(self) -> None:
        """Wait until one container is left and ready, and note what it reads."""
        seen = self.seen[-1]

        def has_listed() -> bool:
            container = self._only()
            seen.node = container.machine.name
            if self._case.shop:
                _note_report(seen, self._ask_shop(container, "/report"))
                return True
            seen.files = dict(_pairs(self._exec(container, "/bin/program", "list")))
            return "/own" in seen.files

        if not seen.error:
            with self._noting_errors():
                wait_until(has_listed, "the server is ready", DEADLINE_S, _POLL_S)

    def containers(self) -> list[_Container]:
        """Return the running containers."""
        filters = {"label": [f"{self._label}={self._name}"], "status": ["running"]}
        return [
            _Container(machine, entry["Id"])
            for machine in self._cluster.machines
            for entry in machine.api.get("/containers/json", filters=filters)
        ]

    def _change(self, step: Step) -> None:
        if step.action == "failed release":
            self._write_file(replace(step.version, build=cases.BROKEN_BUILD))
            with contextlib.suppress(LabError):  # the release finder judges this exit code
                self._deploy()
            self._let_crash()
        self._write_file(step.version)
        if step.action == "restart":
            self._restart()
        elif step.action in ("rollback", "failed release"):
            self._roll_back(step.version)
        else:
            self._deploy()

    @abc.abstractmethod
    def _deploy(self) -> None: ...

    @abc.abstractmethod
    def _let_crash(self) -> None: ...

    @abc.abstractmethod
    def _roll_back(self, version: Version) -> None: ...

    @abc.abstractmethod
    def _restart(self) -> None: ...

    def _write_file(self, version: Version) -> None:
        file = cases.compose_file(self._case, version, self._host)
        if self.checks_files:
            file["services"]["main"]["environment"] = {"CHECKS_FILES": "1"}
        (self._directory / "compose.yaml").write_text(json.dumps(file))

    def _crash(self) -> None:
        def pid() -> int:
            return int(machine.api.get(f"/containers/{container_id}/json")["State"]["Pid"])

        def is_noticed() -> bool:
            # Releases up to 0.8.0 may delete the container at once.
            return container not in self.containers() or pid() != killed

        machine, container_id = container = self._only()
        killed = pid()
        machine.exec("kill", "-9", str(killed))
        wait_until(is_noticed, "the crash is noticed", DEADLINE_S, _POLL_S)

    def _only(self) -> _Container:
        containers = self.containers()
        if len(containers) != 1:
            raise LabError(f"{len(containers)} containers run")
        return containers[0]

    def _ask_shop(self, container: _Container, path: str) -> list[tuple[str, str]]:
        answer = self._exec(container, "wget", "-qO-", f"http://127.0.0.1:8000{path}")
        pairs = _pairs(answer)
        if pairs[-1:] != [("end", "")]:
            raise LabError(f"the shop does not answer: {answer.strip()}")
        return pairs[:-1]

    def _exec(self, container: _Container, *words: str) -> str:
        api = container.machine.api
        body = {"Cmd": words, "AttachStdout": True, "Tty": True}
        made = api.post(f"/containers/{container.id}/exec", body)
        return str(api.post(f"/exec/{made['Id']}/start", {"Tty": True}) or "")

    def _note_command(self, verb: str, exit_code: int, output: str) -> None:
        self.seen[-1].output += output
        if exit_code != 0:
            raise LabError(f"`{verb}` ended with exit code {exit_code}")

    @contextlib.contextmanager
    def _noting_errors(self) -> Iterator[None]:
        try:
            yield
        except (LabError, TimeoutError, subprocess.TimeoutExpired) as error:
            self.seen[-1].error = str(error)


def _pairs(text: str) -> list[tuple[str, str]]:
    return [line.partition("=")[::2] for line in text.splitlines()]


def _note_report(seen: Seen, pairs: list[tuple[str, str]]) -> None:
    values = {name: value for name, value in pairs if name != "row"}
    seen.rows = sorted(value for name, value in pairs if name == "row")
    seen.damage = values.pop("error", "")
    seen.process = values.pop("process")
    seen.files = values


class ComposeProject(Project):
    _label = "com.docker.compose.project"

    def _deploy(self) -> None:
        self._run("up", "--detach", "--pull", "never")

    def _let_crash(self) -> None:
        """Compose restarts one container, so further attempts change nothing."""

    def _roll_back(self, version: Version) -> None:
        self._deploy()

    def _restart(self) -> None:
        self._run("restart")

    def _run(self, verb: str, *words: str) -> None:
        host = self._cluster.machines[0].host
        done = subprocess.run(
            [NEWEST_PLUGINS / "docker-compose", "--progress", "quiet", verb, *words],
            cwd=self._directory,
            env={"PATH": os.environ["PATH"], "HOME": str(self._directory), "DOCKER_HOST": host},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
            check=False,
        )
        self._note_command(verb, done.returncode, done.stdout + done.stderr)


class ShoalProject(Project):
    _label = "com.docker.stack.namespace"

    def __init__(
        self, case: Case, name: str, cluster: Cluster, shoal: Shoal, *, is_oracle: bool
    ) -> None:
        super().__init__(case, name, cluster)
        self.checks_files = not is_oracle
        self._is_oracle = is_oracle
        home = self._directory.with_name(f"home-{name}")
        self._shoal = shoal.within(self._directory, {"HOME": str(home)})
        self._api = cluster.machines[0].api
        self._deployments: dict[Version, int] = {}

    def finish_step(self) -> None:
        super().finish_step()
        with self._noting_errors():
            self.seen[-1].spare_volumes = sorted(
                volume["Name"]
                for machine in self._cluster.machines
                for volume in machine.api.get("/volumes", filters={"name": [self._name]})["Volumes"]
                if volume["Name"].startswith(f"{self._name}_") and "." in volume["Name"]
            )

    def remove(self) -> None:
        with self._noting_errors():
            self._api.delete(f"/shoal/stacks/{self._name}", DEADLINE_S)

    def _change(self, step: Step) -> None:
        has_visitor = self._case.kind == "app" and step.action != "start"
        with self._visiting() if has_visitor else contextlib.nullcontext():
            super()._change(step)
        history = self._api.get(f"/shoal/stacks/{self._name}/deployments")["Deployments"]
        self._deployments[step.version] = history[0]["Number"]

    def _deploy(self) -> None:
        self._run("deploy", "--resolve-image", "never")

    def _let_crash(self) -> None:
        if not self._case.shop or self._is_oracle:
            return
        image = cases.image_name(self._case, cases.BROKEN_BUILD)
        attempts = set()

        def has_crashed_enough() -> bool:
            for task in self._api.get("/tasks", filters={"service": [f"{self._name}_main"]}):
                is_broken = task["Spec"]["ContainerSpec"]["Image"] == image
                if is_broken and task["Status"]["State"] == "failed":
                    attempts.add(task["ID"])
            return len(attempts) >= _ATTEMPTS

        wait_until(has_crashed_enough, "the release crashes again", DEADLINE_S, _POLL_S)

    def _roll_back(self, version: Version) -> None:
        self._run("rollback", "--to", str(self._deployments[version]))

    def _restart(self) -> None:
        self._run("restart")

    def _run(self, verb: str, *words: str) -> None:
        command = self._shoal.run("stack", verb, *words, self._name)
        self._note_command(verb, command.exit_code, command.output)

    @contextlib.contextmanager
    def _visiting(self) -> Iterator[None]:
        client = routes.Client(self._cluster, self._cluster.machines[0].ip)
        seen, stop = self.seen[-1], threading.Event()

        def answers() -> bool:
            return client.get(self._host).status == 200

        def visit() -> None:
            while not stop.wait(_BETWEEN_REQUESTS_S):
                seen.requests += 1
                seen.failed_requests += not answers()

        # After a crash or a drain, the proxy learns of the new task a little later.
        wait_until(answers, "the route answers", DEADLINE_S, _POLL_S)
        with ThreadPoolExecutor(1) as thread:
            visitor = thread.submit(visit)
            try:
                yield
            finally:
                stop.set()
            visitor.result()
