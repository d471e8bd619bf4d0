"""Carries out `shoal` commands through the manager's API, and tells the judge what they said."""

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable, Iterable, Sequence

from msgspec.structs import replace

from common.errors import Conflict, NotFound
from common.model.deployment import DeploymentRequest, RollbackRequest
from common.model.node import Availability, Node
from common.model.service import ReplicatedService, Service, ServiceMode, ServiceSpec
from common.model.stack import StackSpec
from common.model.task import Placement
from common.protocol.problem import Problem
from manager.api.nodes import find_node
from manager.backups.restore.node_recovery import NodeRecovery
from manager.backups.restore.request import RestoreRequest
from manager.backups.restore.silent_homes import SilentHome
from manager.deployments import contents, data_losses, history
from manager.diagnosis.checks import run_checks
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from manager.volume_operations import copy_listing
from manager.volume_operations.prepared_change import Progress
from manager.volume_operations.removal import VolumeRemoval
from tests.support.fakes.memory_proposer import LoopClock
from tests.support.finders.volume_finder.cluster import Cluster
from tests.support.finders.volume_finder.compose_file import STACK
from tests.support.finders.volume_finder.judge import Judge
from tests.support.finders.volume_finder.machines import Machine

STOP_S = 3.0


class Unknown(Exception):
    """The finder cannot type this command."""


class Commands:
    def __init__(self, cluster: Cluster, judge: Judge, say: Callable[[str], None]) -> None:
        self._cluster = cluster
        self._judge = judge
        self._say = say
        self._confirmed: list[str] = []  # the losses of the last deployment or rollback
        self.undo: list[str] = []  # the last command that a move or restore has offered for that

    def why(self) -> list[Problem]:
        view = self._cluster.store.view()
        return run_checks(ClusterSnapshot(view, LoopClock().now()))

    def specs(self) -> list[ServiceSpec]:
        return [service.spec for service in self._cluster.api.services.list({})]

    def _told(self, warnings: Iterable[str] = ()) -> None:
        warnings = list(warnings)
        for text in warnings:
            self._say(f"Warning: {text}")
        self._judge.typed(self.specs(), warnings)

    async def run(self, words: Sequence[str], machine: Machine | None = None) -> None:
        """Type `shoal WORDS`, on `machine` if it matters. Raises ShoalError and Unknown."""
        self._say(f"$ shoal {' '.join(words)}{f'  (on {machine.name})' if machine else ''}")
        api = self._cluster.api
        flags, plain = _parsed(words)
        one = dict(flags)
        if plain[1] in ("restore", "recover", "set-home"):
            self._judge.unseen = {m for m in self._cluster.machines if not m.is_connected}
        match plain:
            case ["service", "scale", wish]:
                name, _, count = wish.partition("=")
                await self._update(name, [("--replicas", count)])
            case ["service", "update", name] if "--rollback" not in one:
                await self._update(name, flags)
            case ["service", "rollback" | "update", name]:
                old = api.services.get(name)
                await api.services.update(old.id, old.version.index, old.spec, "previous")
                # A stack that only Docker's client has deployed keeps Swarm's meaning.
                if history.list_deployments(self._cluster.store.view(), STACK):
                    self._judge.rolled_back(self.specs(), confirmed=())
                self._told(api.services.warnings(old.id))
            case ["service", "rebalance", name]:
                await api.rebalancing.rebalance_service(name, force="--force" in one)
            case ["service", "rm", name]:
                await api.services.remove(name)
                self._told()
            case ["stack", "rm", name]:
                await self._remove_stack(name, with_volumes="--volumes" in one)
            case ["stack", "rollback", name]:
                await self._roll_back(name)
            case ["node", "drain" | "activate" as verb, name]:
                node = api.nodes.get(name)
                wanted = Availability.DRAIN if verb == "drain" else Availability.ACTIVE
                spec = replace(node.spec, availability=wanted)
                await api.nodes.update(node.id, node.version.index, spec)
            case ["node", "rm", name]:
                await api.nodes.remove(name, force="--force" in one)
            case ["volume", "set-home", volume, node]:
                named = [value for flag, value in flags if flag == "--copy"]
                await self._set_home(volume, node, one.get("--from", ""), named)
            case ["volume", "forget", *volumes]:
                for volume in volumes:
                    await api.homes.forget(volume, one.get("--from", ""))
                    self._judge.chose(_on_disk(volume), None)
            case ["volume", "move", volume, node]:
                await self._move(volume, node, one.get("--from", ""))
            case ["volume", "restore", service]:
                await self._restore(service, one.get("--to", ""))
            case ["node", "recover", name]:
                await self._recover(name, [text for flag, text in flags if flag == "--allow-empty"])
            case ["volume", "cancel", name]:
                self._say(await self._cluster.leader.volume_moves.runner.cancel(name))
            case ["volume", "wait", name]:
                await self._follow(self._cluster.leader.volume_moves.runner.follow_progress(name))
            case ["volume", "rm", *volumes] if "--node" in one or "--all-nodes" in one:
                for volume in volumes:
                    await self._remove_copies(volume, node=one.get("--node", ""))
            case ["volume", "rm", *_] if machine is not None:
                await self._remove_locally(words, machine)
            case ["volume", "prune"] if machine is not None:
                machine.is_pruning = True
                await self._remove_locally(words, machine)
                machine.is_pruning = False
            case _:
                raise Unknown

    async def deploy(self, specs: Sequence[ServiceSpec], *, prune: bool, name: str = STACK) -> None:
        stack = StackSpec(name=name, services=tuple(specs))
        accepted = self._accept_losses(stack, prune=prune, is_rollback=False)
        request = DeploymentRequest(stack=stack, prune=prune, accepted_losses=accepted)
        deployments = self._cluster.api.deployments
        self._told((await deployments.deploy(deployments.prepare(request))).warnings)

    async def _roll_back(self, name: str) -> None:
        view = self._cluster.store.view()
        target = history.rollback_target(history.list_deployments(view, name), name, 0)
        stack = contents.rollback_spec(view, target)
        accepted = self._accept_losses(stack, prune=True, is_rollback=True)
        request = RollbackRequest(accepted_losses=accepted)
        answer = await self._cluster.api.deployments.roll_back(name, request)
        self._judge.rolled_back(self.specs(), confirmed=self._confirmed)
        self._told(answer.warnings)

    def _accept_losses(
        self, stack: StackSpec, *, prune: bool, is_rollback: bool
    ) -> tuple[str, ...]:
        """Say yes to each volume that is left behind, because the user has chosen another one."""
        spec = self._cluster.api.deployments.prepare(DeploymentRequest(stack=stack)).spec
        view = self._cluster.store.view()
        losses = data_losses.find(view, spec, prune=prune, is_rollback=is_rollback)
        self._confirmed = [loss.text for loss in losses]
        for loss in losses:
            self._say(f"Accepted: {loss.text}")
        return tuple(loss.id for loss in losses)

    async def deploy_as_docker(self, specs: Sequence[ServiceSpec]) -> None:
        """Create or update the services one by one, and remove none."""
        services = self._cluster.api.services
        for spec in specs:
            try:
                old = services.get(spec.name)
            except NotFound:
                self._told(services.warnings((await services.create(spec)).id))
            else:
                await self._change(old, spec)

    async def _change(self, old: Service, spec: ServiceSpec) -> None:
        services = self._cluster.api.services
        await services.update(old.id, old.version.index, spec)
        self._told(services.warnings(old.id))

    async def _update(self, name: str, flags: Sequence[tuple[str, str]]) -> None:
        old = self._cluster.api.services.get(name)
        spec = old.spec
        for flag, value in flags:
            spec = _with_flag(spec, flag, value)
        await self._change(old, spec)

    def _machine(self, node: Node) -> Machine:
        return next(m for m in self._cluster.machines if m.name == node.description.hostname)

    async def _remove_stack(self, name: str, *, with_volumes: bool) -> None:
        """Do what `cli/commands/stacks/stack_removal.py` does."""
        with contextlib.suppress(NotFound):
            await self._cluster.api.stacks.remove(name)
        self._told()
        if not with_volumes:
            return
        await asyncio.sleep(STOP_S)  # until its tasks have ended
        found = copy_listing.list_copies(self._cluster.store.view(), {"stack": [name]}, None)
        own = [copy for copy in found if copy.stack == name]
        for volume in sorted({c.volume for c in own} - {c.volume for c in own if c.services}):
            await self._remove_copies(volume, stack=name)

    async def _remove_copies(self, volume: str, *, node: str = "", stack: str = "") -> None:
        asks = self._cluster.leader.dispatcher.local_volumes
        removal = VolumeRemoval(self._cluster.store, asks, None)
        found = await removal.prepare(volume, node=node, stack=stack)
        async with contextlib.aclosing(removal.execute(found)) as steps:
            async for step in steps:
                if step.error:
                    raise Conflict(step.error)
                if step.name:
                    self._say(f"removed {step.name} on {step.node} {step.warning}")
        # The user has also given up files that are lost, or on a machine that was removed.
        for copy in found:
            if copy.state == copy_listing.LOST or copy.node_state == "removed":
                machine = next(m for m in self._cluster.machines if m.name == copy.node)
                self._judge.gave_up(copy.name, machine.copy_of(copy.name))

    async def _set_home(self, volume: str, node: str, source: str, named: list[str]) -> None:
        machine = self._machine(find_node(self._cluster.store.view(), node))
        returns = self._cluster.leader.returns
        if steps := await returns.revert(volume, node, source, named, background=True):
            await self._follow(steps)
            return
        await self._cluster.api.homes.set(volume, node, source)
        # A task needs all its volumes on one node, so the choice holds for its other ones, too.
        chosen = [_on_disk(volume)]
        for name in chosen:
            self._judge.chose(name, machine.copy_of(name))
            for wish in self._judge.wishes.values():
                if name in wish.volumes():
                    slot = name.rpartition("-")[2]
                    others = (one.replace("{{.Task.Slot}}", slot) for one in wish.sources())
                    chosen += [one for one in others if one not in chosen and machine.copy_of(one)]

    async def _restore(self, service: str, to: str) -> None:
        restores = self._cluster.leader.restores
        asked = RestoreRequest(name=service, to=to, prefers_job=True)
        homes = await restores.find_silent_homes(asked)
        asked = replace(asked, stopped_nodes=tuple([await self._fence(home) for home in homes]))
        await self._follow(await restores.restore(asked, background=True))

    async def _recover(self, name: str, may_be_empty: Sequence[str]) -> None:
        """Do what `cli/commands/cluster/node_recover.py` does."""

        def recovery() -> NodeRecovery:
            cluster = self._cluster
            return NodeRecovery(
                cluster.store, cluster.leader.restores, name, may_be_empty=may_be_empty
            )

        home = await recovery().plan()
        if targets := {volume.name: volume.to for volume in home.volumes if volume.to}:
            steps = await recovery().start(targets, [await self._fence(home)])
            for volume in home.volumes:
                if volume.to and volume.is_emptied:
                    self._judge.chose(_on_disk(volume.name), None)
            await self._follow(steps)
        elif home.volumes:
            raise Conflict(home.volumes[0].obstacle)

    async def _fence(self, home: SilentHome) -> str:
        """Stop the writers on the machine, if it runs. The user's computer reaches each one."""
        volumes = {volume.name for volume in home.volumes if volume.to}
        for machine in self._cluster.machines:
            if machine.node_id == home.node_id and machine.agent is not None:
                await machine.agent.fence_volumes(volumes)
        return home.node_id

    async def _move(self, volume: str, node: str, source: str) -> None:
        moves = self._cluster.leader.volume_moves
        prepared = await moves.prepare(volume, node, source)
        await self._follow(moves.execute(prepared, background=True))

    async def _follow(self, reports: AsyncGenerator[Progress, None]) -> None:
        async with contextlib.aclosing(reports):
            async for report in reports:
                if report.error:
                    raise Conflict(report.error)
                if report.step:
                    self._say(report.step)
                    if report.step.startswith("to undo this"):
                        self.undo = report.step.partition(": shoal ")[2].split()
                    self._judge.typed(self.specs())
        await asyncio.sleep(0)

    async def _remove_locally(self, words: Sequence[str], machine: Machine) -> None:
        """Remove the ended containers first, because they would protect their volumes."""
        await self._cluster.simulated.shoal("container prune --force", on=machine.name)
        result = await self._cluster.simulated.attempt("", *words, on=machine.name)
        if result.exit_code:
            raise Conflict(result.output.strip())
        self._say(" ".join(result.output.split()))


def _on_disk(volume: str) -> str:
    """Return the path of a bind mount, which commands call STACK:/PATH, or a volume's name."""
    return volume.rpartition(":")[2]


def _parsed(words: Sequence[str]) -> tuple[list[tuple[str, str]], list[str]]:
    flags, plain, rest = [], [], iter(words)
    for word in rest:
        if word in ("--force", "--rollback", "--all", "--all-nodes", "--volumes", "--detach"):
            flags.append((word, ""))
        elif word.startswith("--"):
            flags.append((word, next(rest, "")))
        else:
            plain.append(word)
    return flags, plain


def _with_flag(spec: ServiceSpec, flag: str, value: str) -> ServiceSpec:
    task = spec.task_template
    placement = task.placement or Placement()
    match flag:
        case "--replicas":
            if spec.mode.replicated is None:
                raise Conflict("scale can only be used with replicated mode")
            return replace(
                spec, mode=ServiceMode(replicated=ReplicatedService(replicas=int(value)))
            )
        case "--label-add":
            key, _, text = value.partition("=")
            return replace(spec, labels=spec.labels | {key: text})
        case "--label-rm":
            return replace(spec, labels={k: v for k, v in spec.labels.items() if k != value})
        case "--detach":
            return spec
        case "--force":
            return replace(spec, task_template=replace(task, force_update=task.force_update + 1))
        case "--constraint-add":
            placement = replace(placement, constraints=(*placement.constraints, value))
        case "--constraint-rm":
            kept = tuple(one for one in placement.constraints if one != value)
            placement = replace(placement, constraints=kept)
        case "--replicas-max-per-node":
            placement = replace(placement, max_replicas=int(value))
        case _:
            raise Unknown
    return replace(spec, task_template=replace(task, placement=placement))
