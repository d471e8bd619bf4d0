"""The first node of a cluster, as `swarm init` reads it before its agent has reported."""

import datetime as dt
from unittest.mock import Mock

from cli.commands.cluster.swarm import _name_other_addresses
from common.model.base import to_builtins
from node.host.address import Interface
from node.membership.addresses.init_join_requests import InitRequest
from node.membership.cluster_bootstrap import initial_node


def test_init_names_the_address_that_it_has_not_taken(capsys) -> None:
    interfaces = [
        Interface("lo", ("127.0.0.1",)),
        Interface("eth0", ("10.0.2.15",), has_default_route=True),
        Interface("eth1", ("192.168.56.11",)),
        Interface("docker0", ("172.17.0.1",), is_bridge=True),
    ]
    node = initial_node(InitRequest(), Mock(node_id="a"), interfaces, dt.datetime.now(dt.UTC))
    _name_other_addresses(to_builtins(node) | {"ManagerStatus": {"Addr": "10.0.2.15:2377"}})
    assert "advertises 10.0.2.15, and not 192.168.56.11. " in capsys.readouterr().err
