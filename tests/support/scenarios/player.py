"""Carries out the steps of a scenario on a simulated cluster."""

import asyncio
import collections
import contextlib
import dataclasses
import os
from collections.abc import AsyncIterator, Callable
from typing import Any
from unittest import mock

import msgspec
import yaml

from tests.support.cluster.cluster import ROOT, WITH_PEERS, SimulatedCluster, simulated_cluster
from tests.support.cluster.machine import Machine
from tests.support.cluster.shim import Process
from tests.support.scenarios import images
from tests.support.scenarios.observer import Observer, task_name
from tests.support.scenarios.outcome import Outcome
from tests.support.scenarios.terminal import Terminal
from tests.support.scenarios.text_format import (
    FAULTS,
    INSTANT_VERBS,
    REPAIRS,
    Action,
    Scenario,
    Step,
    to_text,
)

PATIENCE_S = 300  # after so long, the user interrupts a command
INTERRUPTED = 130
SHARED = "/mnt/shared"  # stands for a directory that all machines have
_REACTION_S = 20  # after a fault or a repair, the cluster may look quiet for so long
_OUTAGE_S = 90  # how much longer a step waits for a service that its fault has taken down
_SETTLE_S = 45  # ends the wait for a crash loop
# Other variables of this process would override those of a project's `.env`.
_KEPT_VARIABLES = ("PATH", "HOME", "XDG_", "DOCKER_CONFIG", "GIT_CONFIG_", "PYTEST_", "MUTANT_")
_CI = msgspec.structs.replace(
    ROOT, name="ci", via="access", role=type(ROOT.role).DEPLOY, stacks=("shop",)
)


@dataclasses.dataclass
class Event:
    """An action that has begun."""

    action: Action
    began_s: float
    compose_file: str  # as it was at the beginning
    ended_s: float = float("inf")
    exit_code: int | None = None
    output: str = ""


async def play(scenario: Scenario, transcript: list[str] | None = None) -> list[Outcome]:
    """Return the outcome of each step, on a `VirtualTimeLoop`. Raises ScenarioError.

    The commands and their output are appended to `transcript`.
    """
    async with open_player(scenario, transcript) as player:
        outcomes = [await player.play_step(step) for step in scenario.steps]
        _check_watches(scenario, {process.service for process in player.cluster.started})
        return outcomes


@contextlib.asynccontextmanager
async def open_player(
    scenario: Scenario, transcript: list[str] | None = None
) -> AsyncIterator["Player"]:
    """Yield a player on a new cluster with the machines and images of `scenario`."""
    settings = {"raft": WITH_PEERS} if _adds_managers(scenario) else {}
    async with simulated_cluster(scenario.managers, scenario.workers, **settings) as cluster:
        images.fill(cluster.registry, to_text(scenario))
        kept = {name: os.environ[name] for name in os.environ if name.startswith(_KEPT_VARIABLES)}
        with mock.patch.dict(os.environ, kept, clear=True):
            yield Player(cluster, [] if transcript is None else transcript)


def _check_watches(scenario: Scenario, services: set[str]) -> None:
    """Refuse a misspelt service, whose `watch` would record nothing and always pass."""
    for action in (action for step in scenario.steps for action in step.actions):
        if action.verb == "watch" and (name := action.arguments()[0]) not in services:
            raise action.error(f"no service named {name!r} has run")


def _adds_managers(scenario: Scenario) -> bool:
    texts = [action.text for step in scenario.steps for action in step.actions]
    return any(sign in text for text in texts for sign in ("join m", "promote", "--role"))


class Player:
    def __init__(self, cluster: SimulatedCluster, transcript: list[str]) -> None:
        self.cluster = cluster
        self.observer = Observer(cluster)
        self.events: list[Event] = []
        self.on_write: Callable[[Process, str, str], object] = lambda process, path, text: None
        self._transcript = transcript
        self._now = asyncio.get_running_loop().time
        # A machine that shuts down starts again only once it is off.
        self._machine_locks: dict[str, asyncio.Lock] = collections.defaultdict(asyncio.Lock)

    async def play_step(self, step: Step) -> Outcome:
        down_before = self.observer.down
        try:
            async with asyncio.TaskGroup() as group:
                sampling = group.create_task(self.observer.sample_forever())
                exit_codes = await asyncio.gather(*await self._begin_actions(step, group))
                await self._wait_for_rest(step, down_before)
                sampling.cancel()
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
        return self.observer.end_step([code for code in exit_codes if code is not None])

    async def _begin_actions(
        self, step: Step, group: asyncio.TaskGroup
    ) -> list[asyncio.Task[int | None]]:
        """Actions with the same delay begin in the order of their lines."""
        tasks = []
        began_s = self._now()
        for action in sorted(step.actions, key=lambda action: action.delay_s):
            await asyncio.sleep(max(began_s + action.delay_s - self._now(), 0))
            tasks.append(group.create_task(self._record(action, step)))
        return tasks

    async def _record(self, action: Action, step: Step) -> int | None:
        compose_file = self.cluster.project / "compose.yaml"
        text = compose_file.read_text() if compose_file.exists() else ""
        event = Event(action, self._now(), text)
        self.events.append(event)
        event.exit_code = await self._act(event, step)
        event.ended_s = self._now()
        return event.exit_code

    async def _wait_for_rest(self, step: Step, down_before: set[str]) -> None:
        verbs = {action.verb for action in step.actions}
        if verbs.issubset(INSTANT_VERBS):
            return
        if verbs & {*FAULTS, *REPAIRS, "crash"}:
            await asyncio.sleep(_REACTION_S)
            for _ in range(_OUTAGE_S):
                if self.observer.down <= down_before:
                    break
                await asyncio.sleep(1)
        await self.cluster.settle(deadline_s=_SETTLE_S)
        # A slow boot or stop changes no task for a while, so it looks like rest.
        if any(map(_is_in_transition, self.cluster.running())):
            await self.cluster.settle(quiet_s=_REACTION_S, deadline_s=_SETTLE_S)

    async def _act(self, event: Event, step: Step) -> int | None:
        """Return the exit code, if the action has one."""
        action = event.action
        match action.verb, *action.arguments():
            case "shoal", line:
                return await self._run_command(event, line)
            case "on", name, line:
                return await self._run_command(event, line, on=self._machine(action, name).name)
            case "as", line:
                return await self._run_command(event, line, caller=_CI)
            case "for", seconds, line:
                return await self._run_command(event, line, patience_s=int(seconds))
            case "join", name:
                return await self._join(action, name)
            case "file", name:
                self._write(name, "".join(f"{line}\n" for line in step.body))
            case "put", name, text:
                self._write(name, f"{text}\n")
            case "set", name, keys, value:
                self._set(action, name, keys.split("."), value)
            case "edit", name, old, new:
                self._edit(action, name, old, new)
            case "push", name, tag:
                images.IMAGES[name].push(self.cluster.registry, tag)
            case "write" | "crash", name, *_ if not self._processes(name):
                return 1  # as `service exec` would
            case "write", name, path, text:
                process = max(self._processes(name), key=_works)  # only that one gets requests
                process.write(path, text)
                self.on_write(process, path, text)
                self.observer.watch(process.service, path)
            case "crash", name:
                self._processes(name)[0].exit(1)
            case "watch", service, path:
                self.observer.watch(service, path)
            case "wait", seconds:
                await asyncio.sleep(int(seconds))
            case _, name:
                async with self._machine_locks[name]:
                    await _change_machine(action, self._machine(action, name))
        return None

    async def _run_command(
        self, event: Event, line: str, *, on: str = "", caller: Any = ROOT, patience_s=PATIENCE_S
    ) -> int:
        machine_name = on or self.cluster._default_machine().name
        terminal = Terminal(self.cluster, caller)
        exit_code = INTERRUPTED
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(patience_s):
                result = await terminal.type(self._with_real_paths(line), machine_name)
                exit_code = result.exit_code
                event.output = result.output
        self._transcript.append(f"$ shoal {line}\n{event.output}")
        return exit_code

    def _with_real_paths(self, text: str) -> str:
        return text.replace(SHARED, str(self.cluster.shared))

    def _write(self, name: str, text: str) -> None:
        self.cluster.write({name: self._with_real_paths(text)})

    def _set(self, action: Action, name: str, keys: list[str], value: str) -> None:
        """Change an entry of a YAML file. `null` deletes it."""
        path = self.cluster.project / name
        if not path.is_file():
            raise action.error(f"there is no {name}")
        tree = mapping = yaml.safe_load(path.read_text())
        for key in keys[:-1]:
            mapping = mapping.setdefault(key, {})
        mapping[keys[-1]] = yaml.safe_load(value)
        if mapping[keys[-1]] is None:
            del mapping[keys[-1]]
        self._write(name, yaml.safe_dump(tree, sort_keys=False))

    async def _join(self, action: Action, name: str) -> int:
        if self.cluster.find_leader() is None:
            raise action.error("there is no leader to give a token")
        if all(machine.name != name for machine in self.cluster.machines):
            await self.cluster.add_machine(name)
        role = "manager" if name.startswith("m") else "worker"
        leader = self.cluster.leader
        asked = await Terminal(self.cluster, ROOT).type(f"swarm join-token -q {role}", leader.name)
        line = f"swarm join --token {asked.stdout.strip()} {leader.address}"
        result = await Terminal(self.cluster, ROOT).type(line, name)
        self._transcript.append(f"$ shoal swarm join\n{result.output}")
        return result.exit_code

    def _edit(self, action: Action, name: str, old: str, new: str) -> None:
        path = self.cluster.project / name
        if not path.is_file() or old not in path.read_text():
            raise action.error(f"there is no {old!r} in {name}")
        path.write_text(path.read_text().replace(old, new))

    def _machine(self, action: Action, name: str) -> Machine:
        try:
            return self.cluster[name]
        except KeyError:
            raise action.error(f"there is no machine {name}") from None

    def _processes(self, name: str) -> list[Process]:
        running = self.cluster.running()
        return [process for process in running if name in (task_name(process), process.service)]


def _is_in_transition(process: Process) -> bool:
    return not process.is_up and process.program.exits_after_s is None


def _works(process: Process) -> bool:
    return process.is_up and process.program.is_healthy


async def _change_machine(action: Action, machine: Machine) -> None:
    match action.verb:
        case "power-off":
            machine.power_off()
        case "shut-down":
            await machine.shut_down()
        case "kill-daemon":
            machine.kill_daemon()
        case "stop-daemon":
            await machine.stop_daemon()
        case "freeze":
            machine.freeze_daemon()
        case "thaw":
            machine.thaw_daemon()
        case "cut-off":
            machine.cut_off()
        case "reconnect":
            machine.reconnect()
        case "start" if machine.process.has_ended:
            await machine.start()
        case "start":
            raise action.error(f"the daemon of {machine.name} is still running")
