"""Tells the judge what the real nodes do, at the moment when they do it."""

import pytest

from common.protocol.dispatcher import Welcome
from tests.support.cluster.shim import Process
from tests.support.finders.volume_finder.cluster import Cluster
from tests.support.finders.volume_finder.judge import Judge
from worker.agent.agent import Agent
from worker.volumes.directories import VolumeDirectories
from worker.volumes.volume_service import VolumeService


def report_to(judge: Judge, cluster: Cluster, patch: pytest.MonkeyPatch) -> None:
    on_welcome = Agent.on_welcome
    swap = VolumeService.swap
    remove = VolumeDirectories.remove

    def report_start(process: Process) -> None:
        with cluster.keeping_errors():
            machine = cluster.current_worker()
            assert machine is not None, f"{process} runs on the manager"
            judge.started(machine.note_start(process))

    async def report_welcome(agent: Agent, welcome: Welcome) -> None:
        if machine := cluster.current_worker():
            judge.heard(machine)
        await on_welcome(agent, welcome)

    async def report_swap(volumes: VolumeService, name: str, new: str, old: str) -> None:
        await swap(volumes, name, new, old)
        machine = cluster.current_worker()
        if machine is not None and (copy := machine.copy_of(name)):
            judge.swapped(machine, name, copy)

    def report_removal(directories: VolumeDirectories, name: str) -> None:
        machine = cluster.current_worker()
        if machine is None or (copy := machine.copy_of(name)) is None:
            remove(directories, name)
            return
        copy.remember()
        remove(directories, name)
        with cluster.keeping_errors():
            if machine.is_pruning:
                judge.pruned(machine, name, copy)
            else:
                judge.deleted(name, copy)

    cluster.simulated.on_start = report_start
    patch.setattr(Agent, "on_welcome", report_welcome)
    patch.setattr(VolumeService, "swap", report_swap)
    patch.setattr(VolumeDirectories, "remove", report_removal)
