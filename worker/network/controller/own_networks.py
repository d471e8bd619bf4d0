"""Creates and removes the networks that exist only on this node."""

import logging
from collections.abc import Iterable

from common.errors import ShoalError
from common.model.network import NetworkSpec
from worker.network.controller.host_watch import HostWatch
from worker.network.controller.network_state import NetworkState
from worker.network.controller.operations import refused
from worker.network.local import api_view
from worker.network.model import Attachment

log = logging.getLogger(__name__)


class OwnNetworks:
    """Carries out what `NodeNetworks` plans. Call its methods through `Operations`."""

    def __init__(self, *, state: NetworkState, watch: HostWatch) -> None:
        self._state = state
        self._watch = watch

    async def create(self, spec: NetworkSpec, network_id: str) -> None:
        if spec.config_only:
            config = self._state.node_networks.plan_config(
                spec, network_id, self._state.clock.now()
            )
            await self._state.write(self._state.configs.add, config)
            self._state.moved.set()
            return
        await self._watch.read_host_networks()
        network = self._state.node_networks.plan(
            spec, network_id, self._state.clock.now(), self._state.nodes, self._watch.around
        )
        await self._state.write(self._state.local.add, network)
        try:
            await self._state.helper.run(self._state.machine.create_network, network)
        except (OSError, ShoalError) as error:
            await self._state.write(self._state.local.drop, network_id)
            if isinstance(error, OSError):
                self._state.damaged = (
                    True  # the repair removes what is left of the network's interface
                )
                raise refused(f"make network {network.name}", error) from error
            raise
        await self._watch.read_host_networks()
        self._state.node_networks.tell("create", network.id, network.name, network.driver)

    async def create_own_copies(self, attachments: Iterable[Attachment]) -> None:
        """Create missing networks of `attachments` that each node of the cluster creates itself."""
        for item in attachments:
            network = self._state.table.node_network(item.network_id)
            if network is not None and network.id not in self._state.local:
                await self.create(network.spec, network.id)

    async def remove(self, ref: str) -> None:
        row = api_view.find(self._state.rows(), ref)
        self._state.node_networks.check_removable(row, self._state.records.values())
        if row["ConfigOnly"]:
            await self._state.write(self._state.configs.drop, row["Name"])
            self._state.moved.set()
        else:
            await self._drop(row["Id"], row["Name"], row["Driver"])

    async def _drop(self, network_id: str, name: str, driver: str) -> None:
        await self._state.write(self._state.local.drop, network_id)
        try:
            await self._state.helper.run(self._state.machine.remove_network, network_id)
        except OSError as error:
            self._state.damaged = True  # the repair removes the interface
            raise refused(f"remove the interface of network {name}", error) from error
        await self._watch.read_host_networks()
        self._state.node_networks.tell("destroy", network_id, name, driver)

    async def tidy(self) -> None:
        """Remove copies of cluster networks that this node does not need any more.

        Errors are only logged: the next call, or the next repair, completes the removal.
        """
        for network_id in self._state.node_networks.unneeded(self._state.records.values()):
            network = self._state.local.get(network_id)
            try:
                await self._drop(network_id, network.name, network.driver)
            except (OSError, ShoalError) as error:
                log.warning("trying again later to remove network %s: %s", network.name, error)
