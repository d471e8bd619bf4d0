"""Takes the reports of the nodes' volumes to one leader, as agents and the dispatcher do."""

from typing import Any

from common.model.node import NodeDescription
from common.protocol.dispatcher import Hello
from common.protocol.local_volumes import ReportedVolume, VolumeReport
from manager.dispatcher import node_status
from manager.dispatcher.volume_reports import VolumeReports
from manager.store.store import Store
from tests.support.finders.volume_finder.machines import Machine


class Reports:
    def __init__(self, store: Store, asks: Any) -> None:
        self._store = store
        self._leader = VolumeReports(store, asks)
        self._sent: dict[Machine, dict[str, ReportedVolume]] = {}

    async def run(self) -> None:
        await self._leader.run()

    async def connect(self, machine: Machine, description: NodeDescription) -> None:
        found = self._sent[machine] = _volumes(machine)
        report = VolumeReport(volumes=tuple(found.values()))
        hello = Hello(description=description, address="192.0.2.1", volume_report=report)
        await self._leader.on_node_connected(machine.node_id, report)
        await self._store.update(lambda tx: node_status.set_ready(tx, machine.node_id, hello))

    def has_news(self, machine: Machine) -> bool:
        return self._sent[machine] != _volumes(machine)

    def send(self, machine: Machine) -> None:
        before, now = self._sent[machine], _volumes(machine)
        self._sent[machine] = now
        changed = tuple(one for name, one in now.items() if one != before.get(name))
        removed = tuple(name for name in before if name not in now)
        self._leader.on_report(machine.node_id, VolumeReport(volumes=changed, removed=removed))

    def disconnect(self, machine: Machine) -> None:
        self._leader.on_node_disconnected(machine.node_id)


def _volumes(machine: Machine) -> dict[str, ReportedVolume]:
    return {
        name: ReportedVolume(name=name, stack=copy.stack, mark=copy.mark)
        for name, copy in machine.volumes.items()
    }
