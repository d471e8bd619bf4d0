"""Types a sequence on a simulated cluster, and records what runs after each command."""

import datetime as dt
from collections.abc import Sequence
from typing import NamedTuple
from unittest.mock import patch

from manager.deployments import deployer, history, progress_stream
from tests.support.cluster.cluster import SimulatedCluster, simulated_cluster
from tests.support.cluster.shim import Process
from tests.support.cluster.sidecars import escapes
from tests.support.finders.sequence_finder.project import DATA, READ_PATHS, Project
from tests.support.finders.sequence_finder.steps import split

_OWN_FILE = "/notes"


class Outcome(NamedTuple):
    """What a user can see after a step."""

    step: str
    exit_code: int  # the highest of its commands
    output: str
    facts: dict[tuple[str, str], list[str]]  # (service, such as "image") -> a value for each task
    touched: set[str]  # the services of which a process has started or ended
    lost_own_files: set[str]  # the services that lack what they wrote outside of volumes


# Looking at a release ten times a second, while it is watched, would take much CPU time.
@patch.object(progress_stream, "POLL_S", 1.0)
@patch.object(deployer, "TICK", dt.timedelta(seconds=1))
async def play(steps: Sequence[str], *, with_detours: bool) -> list[Outcome]:
    """Return the outcome of each step that is no edit."""
    features = split(steps[0])[1]
    async with simulated_cluster(workers=int("nodes" in features)) as cluster:
        project = Project(cluster, features)
        user = _User(cluster, project.services, with_detours=with_detours)
        edits = {"edit": project.edit, "tag": project.tag, "push": project.push}
        outcomes = []
        for step in steps:
            verb, arguments = split(step)
            if verb in edits:
                edits[verb](*arguments)
            else:
                outcomes.append(await user.take(step))
        for name in ("shop_worker", "shop_migrate") if "sidecar" in features else ():
            assert not (found := list(escapes(cluster, name, "shop_db"))), found
        return outcomes


class _User:
    def __init__(self, cluster: SimulatedCluster, services: list[str], *, with_detours: bool):
        self._cluster = cluster
        self._services = services
        self._with_detours = with_detours
        self._has_other_history = False  # than the other run, as a detour has deployed in parts
        self._deployments: list[int] = []  # the number of the last one, after each step

    async def take(self, step: str) -> Outcome:
        cluster = self._cluster
        verb, arguments = split(step)
        running, started = set(cluster.running()), len(cluster.started)
        for process in running:
            process.write(_OWN_FILE, "")
        exit_code, output = 0, ""
        for line in self._commands(verb, arguments):
            result = await cluster.attempt(line)
            exit_code = max(exit_code, result.exit_code)
            output += f"$ shoal {line}\n{result.output}"
        assert await cluster.settle(quiet_s=0.5), f"the cluster does not come to rest\n{output}"
        if verb == "with":
            assert exit_code == 0, output
            cluster.running("shop_db")[0].write(f"{DATA}/rows", "orders")
        self._has_other_history |= verb == "each" or (verb == "down" and bool(arguments))
        deployments = history.list_deployments(cluster.view(), "shop")
        self._deployments.append(deployments[0].number if deployments else 0)
        touched = {*cluster.started[started:], *running.difference(cluster.running())}
        # A sidecar has to follow its owner, whichever services the command names.
        touched = {process for process in touched if process.network_owner not in touched}
        bare = (process for process in cluster.running() if not process.path(_OWN_FILE).exists())
        return Outcome(
            step, exit_code, output, self._facts(), set(map(_key, touched)), set(map(_key, bare))
        )

    def _commands(self, verb: str, arguments: list[str]) -> list[str]:
        named = [name for name in arguments if name in self._services]
        target = " ".join(["shop", *named])
        match verb:
            case "stop":
                detour = [f"stack stop {target}", f"stack start {target}"]
                return detour if self._with_detours else []
            case "down":
                ups = list(dict.fromkeys([f"stack up {target}", "stack up shop"]))
                return ["stack down shop", *ups] if self._with_detours else ups
            case "each" if self._with_detours:
                order = dict.fromkeys([*named, *self._services])
                return [f"stack deploy shop {name}" for name in order]
            case "with" | "each":
                return ["stack deploy shop"]
            case "deploy":
                return [f"stack deploy {target}"]
            case "alone":
                return [f"stack deploy --no-deps {target}"] if named else []
            case "set":
                return [f"stack env set shop {arguments[0]}=set{len(self._deployments)}"]
            case "scale":
                return [f"service scale shop_web={arguments[0]}"]
            case "rollback":
                flags = [f"--{argument}" for argument in arguments]
                if self._has_other_history:
                    flags.append(f"--to {self._deployments[-2]}")
                return [f"stack rollback --accept-losses {' '.join(flags)} shop"]
        raise ValueError(f"there is no step {verb}")

    def _facts(self) -> dict[tuple[str, str], list[str]]:
        facts: dict[tuple[str, str], list[str]] = {}
        for process in self._cluster.running():
            files = {path: process.read(path) for path in READ_PATHS if process.path(path).exists()}
            own = {"image": _image(process), "volume": process.volumes.get(DATA, "")}
            for name, value in (process.env | files | own).items():
                facts.setdefault((_key(process), name), []).append(value)
        # A migration may run again, but the last one has made the database's schema.
        migrations = [process for process in self._cluster.started if _key(process) == "migrate"]
        facts["migrate", "last image"] = [_image(process) for process in migrations[-1:]]
        return facts


def _key(process: Process) -> str:
    return process.service.removeprefix("shop_")


def _image(process: Process) -> str:
    return f"{process.image} {process.record.image_id[:19]}"
