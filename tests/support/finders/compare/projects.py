"""Deploys a case of `compose_files` with Compose or Shoal, and returns what its programs see."""

import contextlib
import itertools
import secrets
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from lab.api import ApiError, wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from tests.support.finders.compare import compose_files
from tests.support.finders.compare.compose_files import Project, generate
from tests.support.finders.compare.project_differences import compare
from tests.support.finders.compare.single_host import PROBES
from tests.support.finders.compare.witness import Event, Witness
from tests.support.lab.docker_cli import NEWEST, Docker
from tests.support.lab.hidden_files import laptop_directory

__all__ = ["MACHINES", "compare", "generate", "observe", "smaller", "text"]

MACHINES = 3
_UP = "compose up -d --build --wait --remove-orphans --pull never"
_DEPLOY = "stack deploy --verbose --build --resolve-image never"
_TASK = "com.docker.swarm.task.id"
_PORTS = itertools.cycle(range(10_000, 20_000))


def text(case: dict[str, Any]) -> str:
    services = [f"{name}: {service}" for name, service in case["services"].items()]
    steps = [f"deployment {number}: {edits}" for number, edits in enumerate(case["steps"], 1)]
    return "\n".join([*services, *steps])


def smaller(case: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the case without its last step, without one service, and then without one key."""
    services, steps = case["services"], case["steps"]
    if len(steps) > 1:
        yield case | {"steps": steps[:-1]}
    for name in sorted(services.keys() - {"web"}):  # the others may need its image
        yield case | {"services": {key: one for key, one in services.items() if key != name}}
    for name, service in services.items():
        for key in sorted(service.keys() - {"source", "takes", "needs", "warms_up"}):
            less = {other: value for other, value in service.items() if other != key}
            yield case | {"services": services | {name: less}}


def observe(case: dict[str, Any], cluster: Cluster, *, is_oracle: bool) -> dict[str, Any]:
    """Return what was seen at each deployment. Several cases can use one cluster at a time."""
    laptop_directory(cluster).mkdir(exist_ok=True)
    with (
        tempfile.TemporaryDirectory(dir=laptop_directory(cluster)) as home,
        tempfile.TemporaryDirectory(dir=cluster.directory) as shared,
        Witness(Path(shared, "witness")) as witness,
    ):
        stack = _Stack(cluster, Path(home), witness, is_oracle=is_oracle)
        try:
            steps = enumerate(compose_files.projects(case), 1)
            return {str(number): stack.deploy(project, number) for number, project in steps}
        finally:
            stack.remove()


class _Container(NamedTuple):
    machine: Machine
    id: str
    service: str
    labels: dict[str, str]

    def run(self, script: str) -> list[str]:
        body = {"Cmd": ["sh", "-c", script], "AttachStdout": True, "Tty": True}
        made = self.machine.api.post(f"/containers/{self.id}/exec", body)
        output = self.machine.api.post(f"/exec/{made['Id']}/start", {"Tty": True})
        return str(output or "").split()


class _Stack:
    """A project's directory, and the command that deploys it."""

    def __init__(self, cluster: Cluster, home: Path, witness: Witness, *, is_oracle: bool) -> None:
        self._cluster, self._witness, self._is_oracle = cluster, witness, is_oracle
        self._name, self._directory = f"p{secrets.token_hex(4)}", home / "project"
        program = NEWEST if is_oracle else Path(sys.executable).with_name("shoal")
        self._client = Docker(str(program), cluster.machines[0], home)
        self._client.env |= {
            "SHOAL_HOST": cluster.machines[0].host,
            "COMPOSE_FILE": str(self._directory / "compose.yaml"),
            "COMPOSE_PROJECT_NAME": self._name,
            # conda-forge's buildx does not know its own version, so Compose refuses it.
            "DOCKER_BUILDKIT": "0",
            "STACK": self._name,
            "WITNESS": str(witness.directory),
            "ABSOLUTE": str(home / "absolute"),
            "PORT": str(next(_PORTS)),
        }

    def deploy(self, project: Project, number: int) -> dict[str, Any]:
        self._write(project)
        first = len(self._witness.events())
        try:
            done = self._client.run(*(_UP if self._is_oracle else _DEPLOY).split(), data=b"")
        except subprocess.TimeoutExpired as error:
            return {"exit": "never", "output": (error.stdout or b"").decode()}
        at_exit = self._witness.events()
        output = (done.stdout + done.stderr).replace(self._name, "STACK")
        if self._is_oracle:  # only its error is worth recording
            output = output.strip().rpartition("\n")[2] if done.returncode else ""
        wait_until(lambda: self._is_settled(project), "programs have ended or are ready", 90, 0.2)
        seen = {"exit": done.returncode, "output": output} | self._look(project, number)
        events = self._witness.events()
        if late := {one.service for one in events[len(at_exit) :] if one.what == "completed"}:
            seen["completed after the command"] = sorted(late)
        return seen | _starts(project, events, first)

    def remove(self) -> None:
        if self._is_oracle:
            self._client.run("compose", "down", "--volumes", "--remove-orphans", "--rmi", "local")
            return
        self._client.run("stack", "rm", self._name)
        wait_until(lambda: not self._running(), "the stack's containers have ended", 90, 0.2)

    def _write(self, project: Project) -> None:
        files = {
            "compose.yaml": yaml.safe_dump(compose_files.compose_file(project)),
            "app/Dockerfile": compose_files.DOCKERFILE,
            "app/code": project.code,
        }
        for name, service in project.services.items():
            files[f"{name}.env"] = f"VALUE={service.get('value', '1')}\n"
            files[f"settings/{name}/value"] = f"{service.get('settings', '1')}\n"
        for name, content in files.items():
            (self._directory / name).parent.mkdir(parents=True, exist_ok=True)
            (self._directory / name).write_text(content)
        self._witness.set_outage(project.outage)

    def _running(self) -> list[_Container]:
        found = []
        for machine in self._cluster.machines:
            for one in machine.api.get("/containers/json"):
                labels = one["Labels"] or {}
                if labels.get("com.docker.compose.project") == self._name:
                    service = labels["com.docker.compose.service"]
                elif labels.get("com.docker.stack.namespace") == self._name:
                    service = labels["com.docker.swarm.service.name"].partition("_")[2]
                else:
                    continue
                found.append(_Container(machine, one["Id"], service, labels))
        return found

    def _is_settled(self, project: Project) -> bool:
        """Whether no container that runs is about to end by itself, or is being stopped."""
        running = self._running()
        if any(
            one.service in project.services and project.runs_once(one.service) for one in running
        ):
            return False
        if self._is_oracle:
            return True
        tasks = self._cluster.machines[0].api.get("/tasks", filters='{"desired-state":["running"]}')
        return {one.labels[_TASK] for one in running} <= {task["ID"] for task in tasks}

    def _look(self, project: Project, number: int) -> dict[str, Any]:
        """Ask each running program for its version, its files, and whom it reaches by name."""
        seen: dict[str, list[str]] = {}
        running = []
        # A deployment that is meant to fail leaves no files: who runs then differs on purpose.
        is_sound = not project.outage and project.code.partition("-")[2] in ("", "mended")
        for one in self._running():
            upload = f"[ ! -d /data ] || touch /data/{one.service}-at-{number}" if is_sound else ""
            script = f"until [ -s /tmp/ready ]; do sleep 0.1; done; cat /tmp/ready; {upload}"
            with contextlib.suppress(ApiError):  # it has crashed meanwhile
                if version := one.run(script):
                    label = one.labels.get("example.label", "none")
                    seen.setdefault(f"runs {one.service}", []).append(f"{version[0]} label {label}")
                    running.append(one)
        names = [
            each
            for name, service in project.services.items()
            for each in (name, compose_files.second_name(name, service))
            if each and not project.runs_once(name)
        ]
        for one in running if is_sound else ():
            if "volume" in project.services.get(one.service, ()):
                seen.setdefault(f"files {one.service}", []).append(
                    " ".join(one.run("ls /data|cat"))
                )
            for key, effect in self._probe(one, project.services.get(one.service, {})):
                seen.setdefault(f"{key} {one.service}", []).append(effect)
            for name in names:
                url = f"http://{name.replace('${STACK}', self._name)}:8000/"
                answer = one.run(f"timeout 20 wget -qO- {url} 2>/dev/null") or ["nobody"]
                if answer[0] not in (answers := seen.setdefault(f"name {name}", [])):
                    answers.append(answer[0])
        return {key: sorted(values) for key, values in seen.items()}

    def _probe(self, container: _Container, service: dict[str, Any]) -> Iterator[tuple[str, str]]:
        """Yield the keys that `single_host` gave the service, each with its effect."""
        for key in PROBES.keys() & service.keys():
            yield key, " ".join(container.run(PROBES[key]))
        if "loopback_port" in service:
            machine, switch = container.machine, self._cluster.switch
            for place, address in ((machine, "127.0.0.1"), (switch, machine.ip)):
                url = f"http://{address}:{self._client.env['PORT']}/"
                done = place.run(["timeout", "20", "busybox", "wget", "-qO-", url], check=False)
                side = "inside" if place is machine else "outside"
                yield "loopback_port", f"from {side}: {done.stdout.decode().strip() or 'nobody'}"


def _starts(project: Project, events: list[Event], first: int) -> dict[str, list[str]]:
    """Return what began and ended from the event `first` on, and what had happened before."""
    seen: dict[str, list[str]] = {}
    for at, (name, version, what) in enumerate(events[first:], first):
        if name not in project.services:
            continue
        if what.startswith("missed-"):
            seen[f"lookup {name} of {what.partition('-')[2]} at its start"] = ["fails"]
        elif what == "began":
            if not project.runs_once(name):
                seen.setdefault(f"began {name}", []).append(version)
            for other, condition in project.awaited(name).items():
                states = seen.setdefault(f"order {name} {version} after {other}", [])
                states[:] = sorted({*states, _state(other, condition, events[:at])})
        elif project.runs_once(name):
            seen.setdefault(f"ended {name}", []).append(f"{version} {what}")
    return seen


def _state(service: str, condition: str, events: list[Event]) -> str:
    """Return the newest version of `service`, and how far it has got."""
    own = [one for one in events if one.service == service]
    began = [one.version for one in own if one.what == "began"]
    if not began:
        return "absent"
    said = [one.what for one in own if one.version == began[-1]]
    is_ready = condition == "healthy" and "ready" in said  # one replica is enough
    return f"{began[-1]} {'ready' if is_ready else said[-1]}"
