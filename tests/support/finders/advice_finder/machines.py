"""The lab that several cases share: m1 manages, m2 is safe, and m3 gets the trouble."""

import contextlib
import os
import threading
from collections.abc import Callable, Hashable
from pathlib import Path

from lab.api import patience, wait_until
from lab.cluster import Cluster
from lab.namespaces import LabError
from tests.support.finders.advice_finder import stack
from tests.support.finders.release_finder.commands import Shoal
from tests.support.finders.release_finder.facts import Command

_MEETING_S = 20  # how long a step that all stacks feel waits for the admins of the others
_LIMIT_S = 90


class Machines:
    def __init__(self, cluster: Cluster, shoal: Shoal, trouble: str, code: Path | None) -> None:
        self.cluster = cluster
        self.trouble = trouble
        self.shared_steps: dict[Hashable, Command] = {}
        self.troubled_stacks: set[str] = set()  # those with a trouble of their own
        self._shoal = shoal
        self._code = code
        self._busy: set[str] = set()  # the stacks whose admins have not come to a shared step
        self._changed = threading.Condition()

    def start(self) -> None:
        cluster = self.cluster
        cluster.each(lambda machine: machine.start_daemon(60, code=self._code))
        cluster.up(3, 1)
        cluster.load(stack.archive(cluster.directory))
        self._run("swarm", "update", "--dispatcher-heartbeat", f"{2 * patience():.0f}s")
        self._run("certificate", "disable")  # or the admin would turn to a public authority
        self._run("network", "create", "--driver", "overlay", stack.NETWORK)
        self._run("node", "update", "--label-add", f"{stack.SAFE}=yes", "m2")
        self._run("node", "update", "--label-add", f"{stack.EXPOSED}=yes", "m3")
        role = "--role", "deploy", "--stack", "pr-*"
        self._run("access", "add", "previews", *role, "--out", str(cluster.directory / "previews"))

    def shell(self, directory: Path, *, is_admin: bool) -> Shoal:
        first = self.cluster.machines[0]
        variables = {"SHOAL_HOST": first.host}
        if not is_admin:
            variables = {"SHOAL_HOST": "", "DOCKER_HOST": f"tcp://{first.ip}:2376"}
            variables["DOCKER_TLS_VERIFY"] = "1"
            variables["DOCKER_CERT_PATH"] = str(self.cluster.directory / "previews")
        return self._shoal.within(directory, variables | {"HOME": str(directory)})

    def open_all_nodes(self) -> None:
        labels = "--label-add", f"{stack.SAFE}=yes", "--label-add", f"{stack.EXPOSED}=yes"
        for machine in self.cluster.machines:
            self._run("node", "update", *labels, machine.name)

    def back_up(self) -> None:
        directory = self.cluster.directory
        (directory / "repository").mkdir()
        self._run("backup", "enable", f"{directory}/repository", "--kit", f"{directory}/kit")

    def cause_trouble(self, stacks: set[str]) -> None:
        """Return when the cluster knows of it."""
        self._busy = stacks
        victim = self.cluster.machine("m3")
        match self.trouble:
            case "reboot":
                victim.kill()
                victim.start_daemon(_LIMIT_S, code=self._code)
            case "off" | "dead":
                victim.kill()
            case "cut":
                victim.cut()
            case "drained":
                self._run("node", "update", "--availability", "drain", "m3")
            case "full-disk":
                self._fill_disk()
        if self.trouble in ("off", "dead", "cut", "full-disk"):
            wait_until(self._is_noticed, "`why` names m3", _LIMIT_S, 2)

    def mend(self) -> None:
        """Do what a person does on m3."""
        victim = self.cluster.machine("m3")
        (victim.state_dir / "filler").unlink(missing_ok=True)
        victim.start_daemon(_LIMIT_S, code=self._code)
        victim.heal()
        self.cluster.wait_ready(3, _LIMIT_S)

    def share(self, name: str, key: Hashable, step: Callable[[], Command]) -> Command:
        """Take a step once for all stacks, when the others have had time to be advised, too."""
        self.leave(name)
        with self._changed:
            self._changed.wait_for(lambda: not self._busy, _MEETING_S * patience())
            if key not in self.shared_steps:
                self.shared_steps[key] = step()
            return self.shared_steps[key]

    def leave(self, name: str) -> None:
        with self._changed:
            self._busy.discard(name)
            self._changed.notify_all()

    def _is_noticed(self) -> bool:
        problems = self.cluster.machines[0].api.get("/shoal/problems")
        return any((one["Name"], one["Severity"]) == ("m3", "error") for one in problems)

    def _fill_disk(self) -> None:
        victim = self.cluster.machine("m3")
        assert victim.size.disk, "this would fill the disk of this computer"
        with (victim.state_dir / "filler").open("wb") as file, contextlib.suppress(OSError):
            for offset in range(0, victim.size.disk, 1 << 20):
                os.posix_fallocate(file.fileno(), offset, 1 << 20)

    def _run(self, *words: str) -> None:
        command = self.shell(self.cluster.directory, is_admin=True).run(*words)
        if command.exit_code != 0:
            raise LabError(f"`shoal {' '.join(words)}` failed: {command.output.strip()}")
