"""Carries out the steps of a sequence. Each is one line:

    deploy [--no-prune|--docker] [SERVICE [FIELD=VALUE…|drop]]…   edits the file, and deploys it
    scale SERVICE N, restart SERVICE, rollback SERVICE, rm SERVICE, rm-renamed
    stack-rollback, stack-rm [--volumes]
    second-stack                                                  with the first one's volume names
    back-up SERVICE, restore SERVICE [MACHINE], recover MACHINE
    move VOLUME MACHINE, set-home VOLUME MACHINE, forget VOLUME
    volume-rm [--node] VOLUME MACHINE, volume-rm --all-nodes VOLUME
    undo                                                          as a move or restore has offered
    drain, activate, prune, rm-set-aside, join-again or node-rm MACHINE; rm-down-nodes
    away, off, back, lose-disk or late MACHINE; elect
    swarm-backup, swarm-restore
    remedy                                                        the first one of `shoal why`

A MACHINE is m1, m2 or m3; @VOLUME is the one with the volume's files, and @VOLUME+1 the next one.
After a step, the cluster comes to rest and is judged, unless the line ends with ~SECONDS.
"""

import asyncio
import dataclasses
import shutil
from collections.abc import Coroutine, Sequence
from typing import Any

from common.errors import ShoalError
from common.model.node import Availability, Node, NodeState
from common.protocol.problem import Problem
from manager.state_backups.restore import StateBackup
from tests.support.cluster import state_backups
from tests.support.cluster.registry import Program
from tests.support.finders.volume_finder import remedies
from tests.support.finders.volume_finder.cluster import MACHINES, MANAGER, REST_S, Cluster
from tests.support.finders.volume_finder.commands import Commands, Unknown
from tests.support.finders.volume_finder.compose_file import (
    BACKUPS,
    SECOND_STACK,
    STACK,
    USUAL,
    Entry,
    in_second_stack,
    volume_name,
)
from tests.support.finders.volume_finder.delays import LATE_S
from tests.support.finders.volume_finder.judge import Broken, Judge
from tests.support.finders.volume_finder.machines import Machine

REMEDIES_MAX = 12  # at the end of a sequence


class User:
    def __init__(self, cluster: Cluster, judge: Judge, log: list[str]) -> None:
        self.judge = judge
        self.machines = judge.machines = cluster.machines
        self.cluster = cluster
        self.commands = Commands(self.cluster, self.judge, self._say)
        self._log = log
        self._file: dict[str, Entry] = {}
        self._backup: tuple[StateBackup, Any] | None = None
        self._problems: list[Problem] | None = None  # None: the cluster is not at rest

    def _say(self, text: str) -> None:
        self._log.append(f"      {text}")

    async def begin(self) -> None:
        self.cluster.simulated.registry.push("backups:1", Program(exits_after_s=0.2))
        await self.cluster.api.services.create(BACKUPS)
        await asyncio.sleep(1)

    async def step(self, line: str) -> None:
        self._log.append(line)
        text, _, pause = line.partition(" ~")
        if text == "remedy":
            await self._follow_remedy()
            return
        self._problems = None
        await self._refusable(self._do(text.split()))
        if pause:
            self.judge.stirred()
        await (asyncio.sleep(float(pause)) if pause else self._rest())

    async def end(self) -> None:
        """Bring all machines back, and follow the remedies. Then all services have to run."""
        self._log.append("(the end: all machines are back)")
        for machine in self.machines:
            if not machine.is_connected:
                self._problems = None
                await self._bring_back(machine)
        for _ in range(REMEDIES_MAX):
            if not await self._follow_remedy():
                return
        if self._problems:
            raise Broken("endless remedies", _shown(self._problems[0]))

    async def _rest(self) -> list[Problem]:
        await self.cluster.rest(self._is_all_well)
        self.cluster.raise_errors()
        problems = self.commands.why()
        self._problems = [problem for problem in problems if problem.kind != "node"]
        running = (str(one) for machine in self.machines for one in machine.running())
        self._say(f"running: {', '.join(sorted(running))}")
        for problem in self._problems:
            self._say(f"why: {_shown(problem)}")
        self.judge.typed(self.commands.specs())
        self.judge.at_rest(problems)
        return self._problems

    def _is_all_well(self) -> bool:
        problems = (problem for problem in self.commands.why() if problem.kind != "node")
        return not self.judge.not_running() and not any(problems)

    async def _refusable(self, work: Coroutine[Any, Any, None]) -> None:
        try:
            await work
        except ShoalError as error:
            self._say(f"Error: {error}")

    async def _do(self, words: list[str]) -> None:
        run = self.commands.run
        match words:
            case ["deploy", *edits]:
                await self._deploy(edits)
            case ["second-stack"]:
                if specs := list(filter(None, map(in_second_stack, self.commands.specs()))):
                    await self.commands.deploy(specs, prune=True, name=SECOND_STACK)
            case ["scale", key, count]:
                await run(["service", "scale", f"{self._name(key)}={count}"])
            case ["restart", key]:
                await run(["service", "update", "--force", self._name(key)])
            case ["rollback" | "rm" as verb, key]:
                await run(["service", verb, self._name(key)])
            case ["rm-renamed"]:
                for name in sorted(self.judge.wishes.keys() - set(map(self._name, self._file))):
                    await run(["service", "rm", name])
            case ["stack-rollback" | "stack-rm" as verb, *flags]:
                await run([*verb.split("-"), *flags, STACK])
            case ["back-up", key]:
                await run(["service", "update", "--force", f"{self._name(key)}-backup"])
            case ["restore", key, *to]:
                where = ["--to", self._node(to[0])] if to else []
                self._in_other_terminal(["volume", "restore", self._name(key), *where])
            case ["recover", where]:
                self._in_other_terminal(["node", "recover", self._node(where)])
            case ["move", volume, to]:
                self._in_other_terminal(["volume", "move", volume_name(volume), self._node(to)])
            case ["set-home", volume, to]:
                self._in_other_terminal(
                    ["volume", "set-home", _in_commands(volume), self._node(to)]
                )
            case ["undo"]:
                if self.commands.undo:
                    self._in_other_terminal(self.commands.undo)
            case ["forget", volume]:
                await run(["volume", "forget", _in_commands(volume)])
            case ["volume-rm", "--all-nodes", volume]:
                await run(["volume", "rm", "--all-nodes", volume_name(volume)])
            case ["volume-rm", "--node", volume, where]:
                await run(["volume", "rm", "--node", self._node(where), volume_name(volume)])
            case ["volume-rm", volume, where]:
                if (machine := self._machine(where)).host.is_on:
                    await run(["volume", "rm", volume_name(volume)], machine)
            case ["rm-down-nodes"]:
                for node in self.cluster.store.view().find(Node):
                    if node.status.state is NodeState.DOWN:
                        await run(["node", "rm", node.id])
            case ["elect"]:
                await self.cluster.elect()
            case ["swarm-backup"]:
                backup = await state_backups.back_up(self.cluster.simulated)
                self._backup = backup, self.judge.remember()
            case ["swarm-restore"]:
                if self._backup is not None:
                    self.judge.went_back(*self._backup[1])
                    await state_backups.restore_on_drained_manager(
                        self.cluster.simulated, self._backup[0]
                    )
            case [verb, where]:
                await self._on_machine(verb, self._machine(where))
            case _:
                raise ValueError(f"no such step: {words}")

    async def _on_machine(self, verb: str, machine: Machine) -> None:
        run = self.commands.run
        self._say(f"({machine.name})")
        match verb:
            case "drain" | "activate":
                await run(["node", verb, self._node(machine.name)])
            case "node-rm":
                await run(["node", "rm", "--force", self._node(machine.name)])
            case "prune":
                if machine.host.is_on:
                    await run(["volume", "prune", "--all", "--force"], machine)
            case "rm-set-aside":
                if machine.host.is_on and (
                    names := [name for name in machine.volumes if "." in name]
                ):
                    await run(["volume", "rm", *names], machine)
            case "join-again":
                await self.cluster.join_again(machine)
            case "away":
                machine.host.cut_off()
            case "off":
                machine.host.power_off()
            case "lose-disk":
                self._lose_volumes(machine)
                await self._bring_back(machine)
            case "back":
                await self._bring_back(machine)
            case "late":
                machine.is_late = True
            case _:
                raise ValueError(f"no such step: {verb}")

    def _lose_volumes(self, machine: Machine) -> None:
        machine.host.power_off()
        volumes = machine.volumes
        for copy in volumes.values():
            copy.remember()
        shutil.rmtree(machine.volume_root)
        machine.volume_root.mkdir()
        for volume, copy in volumes.items():
            self.judge.lost(volume, copy)

    async def _bring_back(self, machine: Machine) -> None:
        if self.cluster.node_of(machine) is not None:
            machine.host.reconnect()
            if not machine.host.is_on:
                await machine.host.start()
            if not machine.has_left:
                return
        await self.cluster.join_again(machine)

    def _in_other_terminal(self, words: Sequence[str]) -> None:
        self.cluster.in_term(self._refusable(self.commands.run(words)))

    async def _deploy(self, words: list[str]) -> None:
        """Edit the file and deploy it. The user takes back an edit that is refused."""
        file, key = dict(self._file), ""
        for word in words:
            field, is_edit, value = word.partition("=")
            if word in USUAL:
                file.setdefault(key := word, USUAL[word])
            elif word == "drop":
                del file[key]
            elif is_edit:
                if field == "on" and value:
                    value = "!" * value.startswith("!") + self._machine(value.lstrip("!")).name
                file[key] = dataclasses.replace(file[key], **{field: value})
        specs = [entry.spec() for entry in file.values()]
        if "--docker" in words:
            await self.commands.deploy_as_docker(specs)
        else:
            await self.commands.deploy(specs, prune="--no-prune" not in words)
        self._file = file

    def _name(self, key: str) -> str:
        return f"{STACK}_{self._file.get(key, USUAL[key]).name}"

    def _machine(self, word: str) -> Machine:
        if not word.startswith("@"):
            return self.machines[MACHINES.index(word)]
        volume, _, further = word[1:].partition("+")
        holder = self.judge.holder(volume_name(volume)) or self.machines[0]
        return self.machines[(self.machines.index(holder) + int(further or 0)) % len(MACHINES)]

    def _node(self, word: str) -> str:
        """Return the machine's name, or its node's id if `node ls` shows that name twice."""
        machine = self._machine(word)
        nodes = self.cluster.store.view().find(Node)
        is_unique = sum(node.description.hostname == machine.name for node in nodes) <= 1
        return machine.name if is_unique else machine.node_id

    # Remedies

    async def _follow_remedy(self) -> bool:
        """Do what `why` says first, at rest. Return False if it has no problem of a service."""
        problems = await self._rest() if self._problems is None else self._problems
        if not problems:
            return False
        problem = problems[0]
        self._say(f"following: {problem.remedy}")
        # Another worker takes the place of the drained manager, if there is one.
        skipped = MANAGER if len(self._active_machines()) == len(self.machines) else ""
        if not (actions := remedies.first_way(problem, skipped)):
            raise Broken("unclear remedy", _shown(problem))
        try:
            for action in actions:
                await self._act(action, problem)
        except Unknown:
            raise Broken("unknown remedy", _shown(problem)) from None
        except ShoalError as error:
            if problem.remedy.startswith("try again"):
                # What has ended the command may last, and the command names it.
                await self.commands.run(problem.remedy.rpartition(": shoal ")[2].split())
            # The files can be in place while a second problem keeps a service down.
            elif not (" is done, but " in str(error) and await self._rest()):
                raise Broken("remedy fails", f"{_shown(problem)} -> {error}") from None
        if _shown(problem) in map(_shown, await self._rest()):
            raise Broken("remedy changes nothing", _shown(problem))
        return True

    async def _act(self, action: remedies.Action, problem: Problem) -> None:
        machine = self._machine(action.machine) if action.machine else None
        if action.verb == "start" and machine is not None:
            if machine.is_connected:
                raise Broken("remedy changes nothing", f"{_shown(problem)} -> it runs")
            await self._bring_back(machine)
            await asyncio.sleep(LATE_S + 1)
        elif action.verb == "label":
            for key in (key for key in self._file if self._name(key) == problem.name):
                self._file[key] = dataclasses.replace(self._file[key], label=action.words[1])
            flag = ("--label-add", "=".join(action.words))
            await self.commands.run(["service", "update", *flag, problem.name])
        elif action.words == ("node", "activate", MANAGER):  # it has to stay without tasks
            await self._provide_nodes()
        elif action.verb == "shoal":
            try:
                await self._try_nodes(action.words, machine)
            except ShoalError:
                if "NODE" not in action.words and "recover" not in action.words:
                    raise
                await self._provide_nodes()
                await self._try_nodes(action.words, machine)
            if action.words[0] == "service" and "--detach" not in action.words:
                await asyncio.sleep(1)  # the command waits for the tasks

    async def _provide_nodes(self) -> None:
        for machine in self.machines:
            await self._bring_back(machine)
            await self._on_machine("activate", machine)
        await asyncio.sleep(LATE_S + 1)

    async def _try_nodes(self, typed: Sequence[str], machine: Machine | None) -> None:
        *others, last = self._filled_in(typed)
        for words in others:
            try:
                return await self._type(words, machine)
            except ShoalError as error:
                self._say(f"Error: {error}")
        await self._type(last, machine)

    async def _type(self, words: Sequence[str], machine: Machine | None) -> None:
        try:
            async with asyncio.timeout(10 * REST_S):
                await self.commands.run(words, machine)
        except TimeoutError:
            raise Broken("remedy hangs", " ".join(words)) from None

    def _active_machines(self) -> list[str]:
        nodes = {m.name: self.cluster.node_of(m) for m in self.machines if m.is_connected}
        return [
            name
            for name, node in nodes.items()
            if node is not None and node.spec.availability is Availability.ACTIVE
        ]

    def _filled_in(self, words: Sequence[str]) -> list[Sequence[str]]:
        """Return the commands to try in turn, if the remedy leaves the choice of a NODE."""
        fit = list(map(self._node, self._active_machines()))
        if "NODE" not in words or not fit:
            return [words]
        return [[node if word == "NODE" else word for word in words] for node in fit]


def _in_commands(volume: str) -> str:
    return f"{STACK}:{volume}" if volume.startswith("/") else volume_name(volume)


def _shown(problem: Problem) -> str:
    return f"{problem.name}: {problem.text} {list(problem.reasons) or ''} | {problem.remedy}"
