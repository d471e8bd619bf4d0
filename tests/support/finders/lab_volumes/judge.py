"""Runs the user's commands, learns from them what was chosen or said, and checks the promise."""

import contextlib
import getopt
import itertools
import json
import os
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from typing import Any

from lab.api import patience, wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from lab.namespaces import LabError
from lab.scenario import COMMAND_S
from tests.support.finders.lab_volumes import witness
from tests.support.finders.lab_volumes.ledger import Consent, Files, History, Ledger
from tests.support.finders.lab_volumes.witness import Witness
from tests.support.lab import docker_cli
from tests.support.paths import ROOT

VOLUMES = ("data", "uploads", "logs")
QUIET_S = 0.8  # the cluster is at rest if no task has changed for this time
# After such an error, the cluster may still carry out the command.
UNSURE = re.compile(
    r"leader|quorum|deadline|in time|timed out|connect|goes on|finishes|is done, but", re.I
)

Json = dict[str, Any]


class Judge:
    """Watches the stack `stack`. Methods raise LabError if the promise is broken."""

    def __init__(self, cluster: Cluster, stack: str, say: Callable[[str], None]) -> None:
        self.stack = stack
        self.directory = cluster.directory / stack
        self.backups = self.directory / "backups"
        self.ledgers = {f"{stack}_{name}": Ledger(f"{stack}_{name}") for name in VOLUMES}
        self.witness = Witness(self.directory / "witness", self.ledgers)
        self.via = cluster.machines[0]  # a manager that works
        self.is_disturbed = False  # a fault may begin or end during a command
        self.warned: set[tuple[str, str]] = set()  # a warning has named this volume and service
        self.commands = 0  # the user's; those that only ask for the state do not count
        self._cluster = cluster
        self._say = say
        self._hostnames: dict[str, str] = {}  # also of nodes that are gone
        self.backups.mkdir()

    def shoal(self, *words: str, on: Machine | None = None) -> subprocess.CompletedProcess[str]:
        """Run a command that chooses no files. It may fail, but not crash.

        If the first word is docker, that client runs the others.
        """
        machine = on or self.via
        is_docker = words[0] == "docker"
        self._say(f"{machine.name}# {'shoal ' * (not is_docker)}{shlex.join(words)}")
        self.commands += 1
        done = self._run(words, machine)
        for line in done.stdout.splitlines():
            self._say(f"    {line}")
            # docker prints the daemon's warnings as they are, among lines such as "Updating …".
            if line.lower().startswith("warning") or (is_docker and done.returncode == 0):
                named = set(re.findall(r"[\w-]+", line))
                self.warned |= set(itertools.product(named & self.ledgers.keys(), named))
            if split := re.search(r"(\S+) has different files in its volume (\S+)", line):
                self.ledgers[split[2]].told_split.add(split[1])
        return done

    def type(self, *words: str, on: Machine | None = None) -> subprocess.CompletedProcess[str]:
        """Run any command, and judge what has happened meanwhile."""
        self.catch_up()
        chosen = self._choices(words)
        for name, histories in chosen.items():
            self.ledgers[name].choosing(histories)
        down, known = self.down(), {name: set(self.ledgers[name].writers) for name in chosen}
        done = self.shoal(*words, on=on)
        self.catch_up()
        new = {id for name in chosen for id in self.ledgers[name].writers.keys() - known[name]}
        ended = new - self._active() if new else set()
        is_unsure = self.is_disturbed or UNSURE.search(done.stdout)
        worked = (
            True
            if done.returncode == 0 or " is done, but " in done.stdout
            else None
            if is_unsure
            else False
        )
        for name in chosen:
            self.ledgers[name].chosen(worked=worked, ended=ended)
            if worked is not False:
                # Whoever restores a backup in an outage has not decided against the newer files.
                self.ledgers[name].give_up(down if words[1] == "restore" else ())
        for name, ledger in self.ledgers.items():
            is_named = words[:2] == ("volume", "rm") and name in words
            if (is_named and worked is not False) or words[:3] == ("stack", "rm", "--volumes"):
                ledger.deleted(self.usable(name))
        return done

    def catch_up(self) -> set[str]:
        """Judge the writers' reports so far. Return the writers that have written meanwhile."""
        for name, consents in self._consents().items():
            known = self.ledgers[name].consents
            known |= {user: known.get(user, one) | one for user, one in consents.items()}
        active = self.witness.catch_up()
        if broken := [text for ledger in self.ledgers.values() for text in ledger.broken]:
            raise LabError("\n".join(broken))
        return active

    def check(self) -> None:
        """Let the cluster come to rest. Then check the files, and what `why` says of them."""
        is_at_rest = self._rest()
        self.catch_up()
        if is_at_rest:  # so no task is on its way that an earlier spec has allowed
            for name, consents in self._consents().items():
                self.ledgers[name].consents = consents
                needed = {user for user, one in consents.items() if one.replicas or one.apart}
                self.warned = {(v, user) for v, user in self.warned if v != name or user in needed}
                per_node = [user for user, one in consents.items() if "per-node" in one.labels]
                for user in per_node:
                    self.ledgers[name].keep_apart(user)
                if consents and len(per_node) == len(consents):
                    self.ledgers[name].spread()

        def is_honest() -> bool:
            if wrong := self._wrong():
                raise LabError("\n".join(wrong))
            return True

        wait_until(is_honest, "the files are there, and `why` tells the truth", 20, 0.3)

    def problems(self) -> list[Json]:
        """Return what `shoal why` says of the stack."""
        done = self._run(("why", "--format", "json"), self.via)
        if done.returncode:
            raise LabError(f"shoal why: {done.stdout}")
        return [json.loads(line) for line in done.stdout.splitlines() if self.stack in line]

    def services(self) -> dict[str, Json]:
        """Return the writers' services by name."""
        found = {one["Spec"]["Name"]: one for one in self.get("/services")}
        return {
            name: found[name]
            for name in sorted(found)
            if name.startswith(f"{self.stack}_")
            and found[name]["Spec"]["Mode"].keys() & {"Replicated", "Global"}
        }

    def waiting(self) -> list[str]:
        """Return the services that have fewer running tasks than replicas."""
        running = [
            task["ServiceID"]
            for task in self.get("/tasks")
            if task["Status"]["State"] == task["DesiredState"] == "running"
        ]
        services = self.services().items()
        return [name for name, one in services if running.count(one["ID"]) < _replicas(one)]

    def copies(self, volume: str) -> dict[tuple[str, str], Files]:
        return witness.copies(self._cluster.machines, volume)

    def usable(self, volume: str) -> list[Files]:
        """Return the copies that a task can mount, which leaves out those that were set aside."""
        return [files for (_, name), files in self.copies(volume).items() if name == volume]

    def users(self, volume: str) -> list[Json]:
        return [one for one in self.services().values() if _volume(one) == volume]

    def get(self, path: str) -> Any:
        """Ask the manager until it answers."""
        answers = []
        wait_until(lambda: not answers.append(self.via.api.get(path, 5)), f"{path} answers", 60)
        return answers[0]

    def nodes(self) -> list[Json]:
        nodes: list[Json] = self.get("/nodes")
        self._hostnames |= {one["ID"]: one["Description"].get("Hostname", "") for one in nodes}
        return nodes

    def down(self) -> set[str]:
        """Return the machines that are not ready."""
        ready = (one for one in self.nodes() if one["Status"]["State"] == "ready")
        names = {one["Description"]["Hostname"] for one in ready}
        return {one.name for one in self._cluster.machines} - names

    def hostname(self, node: str) -> str:
        """Return the machine of a node that is given by name or id."""
        self.nodes()
        return next((name for id, name in self._hostnames.items() if id.startswith(node)), node)

    def _run(self, words: Sequence[str], machine: Machine) -> subprocess.CompletedProcess[str]:
        shoal = [sys.executable, "-m", "cli.main", *words]
        try:
            done = subprocess.run(
                [str(docker_cli.NEWEST), *words[1:]] if words[0] == "docker" else shoal,
                cwd=ROOT,
                env={**os.environ, "SHOAL_HOST": machine.host, "DOCKER_HOST": machine.host},
                stdin=subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
                timeout=COMMAND_S * patience(),
                check=False,
            )
        except subprocess.TimeoutExpired as error:
            raise LabError(f"shoal {shlex.join(words)} does not end: {error.stdout!r}") from error
        if "Traceback" in done.stdout or done.stdout.startswith("Usage:"):
            raise LabError(f"shoal {shlex.join(words)}: {done.stdout}")
        return done

    def _choices(self, words: Sequence[str]) -> dict[str, list[History]]:
        """Return the files that a command chooses, by volume."""
        match words:
            case ["volume", "forget", *names]:
                return {name: [History()] for name in self.ledgers if name in names}
            case ["volume", "restore", service, *_] if service in self.services():
                volume = _volume(self.services()[service])
                return {volume: [History(witness.read(self.backups / volume))]}
            case ["volume", "set-home", *more]:
                flags, (volume, node) = getopt.gnu_getopt(more, "", ["copy=", "from="])
                named = {name.partition(".")[0]: name for flag, name in flags if flag == "--copy"}
                return {
                    one: self._histories_at(self.hostname(node), one, name)
                    for one, name in ({volume: volume} | named).items()
                }
        return {}

    def _histories_at(self, machine: str, volume: str, name: str) -> list[History]:
        """Return the files that `volume` gets from its copy `name` on `machine`."""
        there = {n: f for (m, n), f in self.copies(volume).items() if m == machine}
        if name not in there:
            return [History(files, node=machine) for files in there.values()]
        writers = self.ledgers[volume].writers
        go_on = {
            id
            for id in self._active() & writers.keys()
            if name == volume and writers[id].node == machine
        }
        return [History(there[name], go_on, machine)]

    def _active(self) -> set[str]:
        """Return the writers that write now."""
        self.catch_up()
        time.sleep(0.4 * patience())
        return self.catch_up()

    def _consents(self) -> dict[str, dict[str, Consent]]:
        """Return volume -> service -> what its present spec allows."""
        found: dict[str, dict[str, Consent]] = {name: {} for name in self.ledgers}
        for name, service in self.services().items():
            spec, volume = service["Spec"], _volume(service)
            label = "per-node" if "Global" in spec["Mode"] else spec["Labels"].get("shoal.volumes")
            placement = spec["TaskTemplate"].get("Placement", {})
            is_pinned = bool(placement.get("Constraints") or placement.get("MaxReplicas"))
            found[volume][name] = Consent(
                labels=frozenset([label] if label else []),
                replicas=(volume, name) in self.warned and _replicas(service) > 1 and not label,
                apart=(volume, name) in self.warned and is_pinned,
            )
        return found

    def _rest(self) -> bool:
        """Wait until no task starts or stops. Return False if that does not happen."""
        last: object = None
        since = time.monotonic()

        def rests() -> bool:
            nonlocal last, since
            ids = {one["ID"] for one in self.services().values()}
            ready = {one["ID"] for one in self.nodes() if one["Status"]["State"] == "ready"}
            tasks = [task for task in self.get("/tasks") if task["ServiceID"] in ids]
            now = {(task["ID"], task["Status"]["State"], task["DesiredState"]) for task in tasks}
            if now != last or any(_is_busy(task) for task in tasks if task.get("NodeID") in ready):
                last, since = now, time.monotonic()
            return time.monotonic() - since > QUIET_S

        with contextlib.suppress(LabError):
            wait_until(rests, "the tasks rest", 10, 0.2)
            return True
        return False

    def _wrong(self) -> list[str]:
        active, waiting = self._active(), self.waiting()
        must_name = {name: f"{name} lacks tasks" for name in waiting}
        down, services = self.down(), self.services()
        wrong = []
        for name, ledger in self.ledgers.items():
            acknowledged = dict(ledger.acknowledged)
            copies = self.copies(name)
            if ledger.is_gone(copies.values(), acknowledged):
                wrong.append(f"no machine has the acknowledged records of {name} any more")
            for writer in (ledger.writers[id] for id in active & ledger.writers.keys()):
                count = ledger.missed(copies.get((writer.node, name), {}), acknowledged, down)
                consent = ledger.consents.get(writer.service, Consent())
                is_own = consent.is_per_node(_replicas(services.get(writer.service)))
                if count and writer.node not in down and not is_own:
                    must_name[name] = f"{writer} lacks {count} acknowledged records of {name}"
        said = json.dumps(self.problems()) if must_name else ""
        return wrong + [
            f"{text}, but `why` says: {said}"
            for name, text in must_name.items()
            if name not in said
        ]


def _replicas(service: Json | None) -> int:
    """Return 0 for a global service, and for one that is gone."""
    return int(service["Spec"]["Mode"].get("Replicated", {}).get("Replicas", 0)) if service else 0


def _volume(service: Json) -> str:
    mounts = service["Spec"]["TaskTemplate"]["ContainerSpec"]["Mounts"]
    return str(next(mount["Source"] for mount in mounts if mount["Type"] == "volume"))


def _is_busy(task: Json) -> bool:
    state = task["Status"]["State"]
    if state == "running":
        return bool(task["DesiredState"] != "running")
    return state in ("assigned", "accepted", "preparing", "ready", "starting")
