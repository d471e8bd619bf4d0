"""Creates and removes the networks that exist only on this node."""

import logging
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, TypeVar

from common.asyncio_tasks import run_in_thread_shielded
from common.clock import Clock
from common.errors import ShoalError
from common.model.network import NetworkSpec
from worker.network.controller.dataplane import DataPlane
from worker.network.controller.host_network_watcher import HostNetworkWatcher
from worker.network.controller.operation_queue import wrap_os_error
from worker.network.endpoint_table import EndpointTable
from worker.network.local import api_json
from worker.network.local.config_only import ConfigOnlyNetworks
from worker.network.local.network_planner import LocalNetworkPlanner
from worker.network.local.network_store import LocalNetworkStore
from worker.network.model import Attachment
from worker.network.netns import NetnsThread

T = TypeVar("T")
log = logging.getLogger(__name__)


class LocalNetworkOperations:
    """Carries out what `LocalNetworkPlanner` plans. Call its methods through `OperationQueue`."""

    def __init__(
        self,
        *,
        helper: NetnsThread,
        machine: DataPlane,
        table: EndpointTable,
        local: LocalNetworkStore,
        configs: ConfigOnlyNetworks,
        node_networks: LocalNetworkPlanner,
        watch: HostNetworkWatcher,
        clock: Clock,
        state_dir: Path,
    ) -> None:
        self._helper = helper
        self._machine = machine
        self._table = table
        self._local = local
        self._configs = configs
        self._node_networks = node_networks
        self._watch = watch
        self._clock = clock
        self._state_dir = state_dir

    def list_json(self) -> list[dict[str, Any]]:
        return self._node_networks.list_json(self._machine.bridge_name, self._machine.bridge_subnet)

    async def create(self, spec: NetworkSpec, network_id: str) -> None:
        if spec.config_only:
            config = self._node_networks.plan_config_network(spec, network_id, self._clock.now())
            await self._write(self._configs.add, config)
            self._watch.moved.set()
            return
        await self._watch.read_host_networks()
        network = self._node_networks.plan_network(
            spec, network_id, self._clock.now(), self._machine.node_address_pool, self._watch.around
        )
        await self._write(self._local.add, network)
        try:
            await self._helper.run(self._machine.bridges.create, network)
        except (OSError, ShoalError) as error:
            await self._write(self._local.remove, network_id)
            if isinstance(error, OSError):
                self._machine.damaged = True  # the repair removes what is left of the interface
                raise wrap_os_error(f"make network {network.name}", error) from error
            raise
        await self._watch.read_host_networks()
        self._node_networks.publish_event("create", network.id, network.name, network.driver)

    async def create_local_copies(self, attachments: Iterable[Attachment]) -> None:
        """Create missing networks of `attachments` that each node of the cluster creates itself."""
        for item in attachments:
            network = self._table.node_local_network(item.network_id)
            if network is not None and network.id not in self._local:
                await self.create(network.spec, network.id)

    async def remove(self, ref: str) -> None:
        row = api_json.find_network(self.list_json(), ref)
        self._node_networks.check_removable(row, self._machine.records.values())
        if row["ConfigOnly"]:
            await self._write(self._configs.remove, row["Name"])
            self._watch.moved.set()
        else:
            await self._drop(row["Id"], row["Name"], row["Driver"])

    async def _drop(self, network_id: str, name: str, driver: str) -> None:
        await self._write(self._local.remove, network_id)
        try:
            await self._helper.run(self._machine.bridges.remove, network_id)
        except OSError as error:
            self._machine.damaged = True  # the repair removes the interface
            raise wrap_os_error(f"remove the interface of network {name}", error) from error
        await self._watch.read_host_networks()
        self._node_networks.publish_event("destroy", network_id, name, driver)

    async def remove_unused_copies(self) -> None:
        """Remove copies of cluster networks that this node does not need any more.

        Errors are only logged: the next call, or the next repair, completes the removal.
        """
        for network_id in self._node_networks.unused_network_ids(self._machine.records.values()):
            network = self._local.get(network_id)
            try:
                await self._drop(network_id, network.name, network.driver)
            except (OSError, ShoalError) as error:
                log.warning("trying again later to remove network %s: %s", network.name, error)

    async def _write(self, write: Callable[[T], None], item: T) -> None:
        try:
            await run_in_thread_shielded(write, item)
        except OSError as error:
            raise wrap_os_error(f"write to {self._state_dir}", error) from error
