"""Tests which network a name or id means, if this node and the cluster both have one."""

from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import AsyncMock

import pytest
from aiohttp.test_utils import make_mocked_request

from common.errors import Conflict, NotFound
from common.model.network import Network, NetworkSpec
from common.protocol.endpoint_table import OverlayNetwork
from node.api.networks import NetworkRoutes


def test_names_of_cluster_networks_have_priority_over_local_short_ids() -> None:
    row = {"Id": "db" + "0" * 62, "Name": "lan"}
    networks = SimpleNamespace(
        list=lambda: [row],
        overlays=lambda: [OverlayNetwork(id="n1", name="db", vni=1, subnets=())],
        containers=lambda id: {},
    )
    swarm = SimpleNamespace(member=None)
    daemon = cast(Any, SimpleNamespace(manager=None, swarm=swarm, networks=networks))
    routes = NetworkRoutes(daemon)
    for ref in ("lan", "db0", row["Id"]):
        assert routes._of_node(ref) is row
    with pytest.raises(NotFound):
        routes._of_node("db")
    for name, shared in (("lan", True), ("db", False)):
        routes._check_name(name, not shared)
        with pytest.raises(Conflict, match=f"network with name {name} already exists"):
            routes._check_name(name, shared)


@pytest.mark.parametrize(("ref", "removed"), [("db", "db"), ("db0", "ingress")])
async def test_names_have_priority_over_the_short_id_of_ingress(ref: str, removed: str) -> None:
    networks = SimpleNamespace(
        ingress=lambda: Network(id="db00", spec=NetworkSpec(name="ingress")),
        list=lambda _: [Network(id="n1", spec=NetworkSpec(name="db"))],
        remove=AsyncMock(),
    )
    daemon: Any = SimpleNamespace(
        manager=SimpleNamespace(api=SimpleNamespace(networks=networks), is_leader=True),
        swarm=SimpleNamespace(member=object()),
        networks=SimpleNamespace(containers=lambda _: {}),
    )
    await NetworkRoutes(daemon)._remove(make_mocked_request("DELETE", "/", match_info={"id": ref}))
    networks.remove.assert_awaited_once_with(removed)
