"""One stack, as its owner and its visitors see it."""

import json
import shlex
import time
from typing import Any

from lab.api import wait_until
from lab.namespaces import LabError
from lab.routes import Answer, Client
from tests.support.finders.advice_finder import stack
from tests.support.finders.advice_finder.case import Case
from tests.support.finders.advice_finder.judge import Page
from tests.support.finders.advice_finder.machines import Machines
from tests.support.finders.release_finder.facts import Command

LIMIT_S = 60


class Site:
    def __init__(self, machines: Machines, case: Case, number: int) -> None:
        self.case = case
        self.name = f"pr-{number}" if case.has("preview") else f"shop{number}"
        self.release = 0
        self.good_release = 0  # the last one
        self.written: list[str] = []  # each is the name of an upload, and of a row
        self._directory = machines.cluster.directory / "projects" / self.name
        self._directory.mkdir(parents=True)
        self.owner = machines.shell(self._directory, is_admin=not case.has("preview"))
        self.admin = machines.shell(self._directory, is_admin=True)
        self._first = machines.cluster.machines[0]
        self._client = Client(machines.cluster, self._first.ip)
        self._began_s = time.monotonic()
        self._notes: list[str] = []

    def edit(self, fault: str = "") -> None:
        """Write the next release into the project."""
        self.release += 1
        text = stack.compose_file(self.case, self.name, self.release, fault)
        (self._directory / "compose.yaml").write_text(text)

    def deploy(self, *flags: str) -> Command:
        return self.run("stack", "deploy", "--resolve-image", "never", *flags, self.name)

    def release_well(self) -> None:
        self.edit()
        if self.deploy().exit_code != 0:
            raise LabError("a good release has failed")
        self.good_release = self.release
        wait_until(self.works, "the good release works", LIMIT_S, 1)

    def run(self, *words: str) -> Command:
        self.note(f"$ shoal {shlex.join(words)}")
        command = self.owner.run(*words)
        self.note(f"exit code {command.exit_code}\n{command.output}")
        return command

    def why(self, name: str = "", *, as_admin: bool = False) -> list[dict[str, Any]]:
        shell = self.admin if as_admin else self.owner
        command = shell.run("why", "--format", "json", name or self.name)
        if command.exit_code != 0:
            raise LabError(f"`shoal why {name or self.name}` failed: {command.output.strip()}")
        return [json.loads(line) for line in command.output.splitlines() if line.startswith("{")]

    def get(self, query: str = "") -> Answer:
        return self._client.get(f"{self.name}.test/?{query}")

    def send(self, query: str) -> None:
        """Repeat a request until the site has acknowledged it."""
        wait_until(lambda: self.get(query).status == 200, f"the site takes {query}", LIMIT_S, 2)

    def write(self, name: str) -> None:
        self.send(f"upload={name}")
        self.send(f"row={name}")
        self.written.append(name)

    def page(self) -> Page | None:
        answer = self.get()
        return Page.parse(answer.text) if answer.status == 200 else None

    def works(self, since_s: float = 0) -> bool:
        """Whether the site answers, and the worker has worked since that time of the clock."""
        page = self.page()
        return page is not None and page.worked_at_s > since_s

    def failed_tasks(self, service: str) -> set[str]:
        tasks = self._first.api.get("/tasks", filters={"service": [f"{self.name}_{service}"]})
        return {task["ID"] for task in tasks if task["Status"]["State"] == "failed"}

    def remove(self) -> None:
        """Remove the services, whose crashes would take the CPU from the other cases."""
        self._first.api.delete(f"/shoal/stacks/{self.name}")

    def note(self, text: str) -> None:
        indented = text.strip().replace("\n", "\n" + " " * 11)
        self._notes.append(f"{time.monotonic() - self._began_s:7.1f} s  {indented}")

    @property
    def course(self) -> str:
        return "\n".join(self._notes)
