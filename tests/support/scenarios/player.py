"""Carries out the steps of a scenario on a simulated cluster."""

import asyncio
import os

from tests.support.cluster.cluster import WITH_PEERS, SimulatedCluster, simulated_cluster
from tests.support.cluster.machine import Machine
from tests.support.cluster.shim import Process
from tests.support.scenarios import images
from tests.support.scenarios.observer import Observer, task_name
from tests.support.scenarios.outcome import Outcome
from tests.support.scenarios.text_format import FAULTS, REPAIRS, Action, Scenario, Step

_INSTANT_VERBS = {"file", "edit", "push", "write", "watch"}  # the cluster does not notice these
_REACTION_S = 20  # after a fault or a repair, the cluster may look quiet for so long
_OUTAGE_S = 90  # how much longer a step waits for a service that its fault has taken down
_SETTLE_S = 45  # ends the wait for a crash loop
# Other variables of this process would override those of a project's `.env`.
_KEPT_VARIABLES = ("PATH", "HOME", "XDG_", "DOCKER_CONFIG", "GIT_CONFIG_", "PYTEST_")


async def play(scenario: Scenario, transcript: list[str] | None = None) -> list[Outcome]:
    """Return the outcome of each step, on a `VirtualTimeLoop`. Raises ScenarioError.

    The commands and their output are appended to `transcript`.
    """
    settings = {"raft": WITH_PEERS} if _adds_managers(scenario) else {}
    async with simulated_cluster(scenario.managers, scenario.workers, **settings) as cluster:
        images.fill(cluster.registry)
        player = _Player(cluster, [] if transcript is None else transcript)
        outcomes = [await player.play_step(step) for step in scenario.steps]
        _check_watches(scenario, {process.service for process in cluster.started})
        return outcomes


def _check_watches(scenario: Scenario, services: set[str]) -> None:
    """Refuse a misspelt service, whose `watch` would record nothing and always pass."""
    for action in (action for step in scenario.steps for action in step.actions):
        if action.verb == "watch" and (name := action.arguments()[0]) not in services:
            raise action.error(f"no service named {name!r} has run")


def _adds_managers(scenario: Scenario) -> bool:
    texts = [action.text for step in scenario.steps for action in step.actions]
    return any(sign in text for text in texts for sign in ("join m", "promote", "--role"))


class _Player:
    def __init__(self, cluster: SimulatedCluster, transcript: list[str]) -> None:
        self._cluster = cluster
        self._transcript = transcript
        self._observer = Observer(cluster)

    async def play_step(self, step: Step) -> Outcome:
        down_before = self._observer.down
        try:
            async with asyncio.TaskGroup() as group:
                sampling = group.create_task(self._observer.sample_forever())
                actions = [group.create_task(self._act(action, step)) for action in step.actions]
                exit_codes = await asyncio.gather(*actions)
                await self._wait_for_rest(step, down_before)
                sampling.cancel()
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
        return self._observer.end_step([code for code in exit_codes if code is not None])

    async def _wait_for_rest(self, step: Step, down_before: set[str]) -> None:
        verbs = {action.verb for action in step.actions}
        if verbs <= _INSTANT_VERBS:
            return
        if verbs & {*FAULTS, *REPAIRS, "crash"}:
            await asyncio.sleep(_REACTION_S)
            for _ in range(_OUTAGE_S):
                if self._observer.down <= down_before:
                    break
                await asyncio.sleep(1)
        await self._cluster.settle(deadline_s=_SETTLE_S)
        # A slow boot or stop changes no task for a while, so it looks like rest.
        if any(map(_is_in_transition, self._cluster.running())):
            await self._cluster.settle(quiet_s=_REACTION_S, deadline_s=_SETTLE_S)

    async def _act(self, action: Action, step: Step) -> int | None:
        """Return the exit code, if the action has one."""
        await asyncio.sleep(action.delay_s)
        match action.verb, *action.arguments():
            case "shoal", line:
                return await self._run_command(line)
            case "on", name, line:
                return await self._run_command(line, self._machine(action, name).name)
            case "join", name:
                return await self._join(action, name)
            case "file", name:
                self._cluster.write({name: "".join(f"{line}\n" for line in step.body)})
            case "edit", name, old, new:
                self._edit(action, name, old, new)
            case "push", name, tag:
                images.IMAGES[name].push(self._cluster.registry, tag)
            case "write" | "crash", name, *_ if not self._processes(name):
                return 1  # as `service exec` would
            case "write", name, path, text:
                process = self._processes(name)[0]
                process.write(path, text)
                self._observer.watch(process.service, path)
            case "crash", name:
                self._processes(name)[0].exit(1)
            case "watch", service, path:
                self._observer.watch(service, path)
            case "wait", seconds:
                await asyncio.sleep(int(seconds))
            case _, name:
                await _change_machine(action, self._machine(action, name))
        return None

    async def _run_command(self, line: str, machine_name: str = "") -> int:
        unset = {name: None for name in os.environ if not name.startswith(_KEPT_VARIABLES)}
        result = await self._cluster.attempt(line, on=machine_name, env=unset)
        self._transcript.append(f"$ shoal {line}\n{result.output}")
        return result.exit_code

    async def _join(self, action: Action, name: str) -> int:
        if self._cluster.find_leader() is None:
            raise action.error("there is no leader to give a token")
        if all(machine.name != name for machine in self._cluster.machines):
            await self._cluster.add_machine(name)
        result = await self._cluster.join(name, "manager" if name.startswith("m") else "worker")
        self._transcript.append(f"$ shoal swarm join\n{result.output}")
        return result.exit_code

    def _edit(self, action: Action, name: str, old: str, new: str) -> None:
        path = self._cluster.project / name
        if not path.is_file() or old not in path.read_text():
            raise action.error(f"there is no {old!r} in {name}")
        path.write_text(path.read_text().replace(old, new))

    def _machine(self, action: Action, name: str) -> Machine:
        try:
            return self._cluster[name]
        except KeyError:
            raise action.error(f"there is no machine {name}") from None

    def _processes(self, name: str) -> list[Process]:
        running = self._cluster.running()
        return [process for process in running if name in (task_name(process), process.service)]


def _is_in_transition(process: Process) -> bool:
    return not process.is_up and process.program.exits_after_s is None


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
