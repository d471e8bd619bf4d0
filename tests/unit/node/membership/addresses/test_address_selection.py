"""Tests the addresses at which a node listens when it creates or joins a cluster."""

import socket
from contextlib import closing

import pytest

from common.config import DaemonConfig
from common.errors import Invalid
from node.host.address import Interface
from node.membership.addresses.address_selection import (
    NodeAddresses,
    bind_for_existing_member,
    bind_for_new_member,
    check_vxlan_port_free,
    select_addresses,
)
from node.membership.addresses.init_join_requests import InitRequest, JoinRequest
from tests.support.ports import free_port

HERE = [Interface("eth0", ("192.0.2.5",), has_default_route=True)]
DOCKERS_DEFAULT = "0.0.0.0:2377"  # the address that Docker's client sends by default


def chosen(listen: str = "", advertise: str = "", **settings: object) -> NodeAddresses:
    asked = JoinRequest(listen_addr=listen, advertise_addr=advertise)
    return select_addresses(asked, DaemonConfig(**settings), HERE)  # type: ignore[arg-type]


@pytest.mark.parametrize("listen", ["", DOCKERS_DEFAULT])
def test_the_settings_apply_if_the_command_gives_no_listen_address(listen: str) -> None:
    assert chosen(listen)[:2] == ("192.0.2.5:2377", "0.0.0.0:2377")
    assert chosen(listen, listen_port=2378)[:2] == ("192.0.2.5:2378", "0.0.0.0:2378")
    found = chosen(listen, listen_addr="eth0:2379", listen_port=2378)
    assert found[:2] == ("192.0.2.5:2379", "192.0.2.5:2379")


def test_address_settings_override_the_addresses_of_the_command() -> None:
    """Otherwise, the node would move to the address in the settings right after it has joined."""
    settings = DaemonConfig(advertise_addr="eth0", data_path_addr="eth1")
    asked = InitRequest(advertise_addr="203.0.113.5", data_path_addr="192.0.2.5")
    found = select_addresses(asked, settings, [*HERE, Interface("eth1", ("10.0.0.1",))])
    assert (found.address, found.data_address) == ("192.0.2.5:2377", "10.0.0.1")


def test_a_listen_address_that_contradicts_the_settings_is_refused() -> None:
    assert chosen("0.0.0.0:2379", listen_port=2378).listen == "0.0.0.0:2379"
    assert chosen("192.0.2.5:2379", listen_addr="eth0:2379").listen == "192.0.2.5:2379"
    with pytest.raises(Invalid, match=r"0\.0\.0\.0:2380 contradicts listen_addr = 'eth0:2379'"):
        chosen("0.0.0.0:2380", listen_addr="eth0:2379")


def test_advertising_a_port_without_a_listener_is_refused() -> None:
    with pytest.raises(Invalid, match=r"advertise 192\.0\.2\.5:2378, or listen on port 2377"):
        chosen("0.0.0.0:2378", "192.0.2.5:2377")
    assert chosen("0.0.0.0:2378", "eth0").address == "192.0.2.5:2378"
    behind_a_router = InitRequest(advertise_addr="203.0.113.5:99", data_path_addr="eth0")
    assert select_addresses(behind_a_router, DaemonConfig(), HERE).address == "203.0.113.5:99"


def test_the_error_about_a_used_port_names_the_program_and_the_option() -> None:
    with open("/proc/self/comm") as file:
        own = file.read().strip()
    with closing(socket.create_server(("127.0.0.1", 0))) as taken:
        port = taken.getsockname()[1]
        listen = f"127.0.0.1:{port}"
        with pytest.raises(Invalid, match=rf"by {own}; .* --listen-addr 127.0.0.1:\d+$"):
            bind_for_new_member(listen, DaemonConfig())
        for bind, settings in (
            (bind_for_new_member, DaemonConfig(listen_addr=listen)),
            (bind_for_existing_member, DaemonConfig()),
        ):
            with pytest.raises(Invalid, match=rf'by {own}; .* listen_addr = "127.0.0.1:\d+"'):
                bind(listen, settings)


def test_the_error_about_a_used_overlay_port_names_the_option() -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as taken:
        taken.bind(("127.0.0.1", free_port()))
        port = taken.getsockname()[1]
        with pytest.raises(Invalid, match=f"UDP port {port} is in use by .* --data-path-port"):
            check_vxlan_port_free(port)
    check_vxlan_port_free(port)


@pytest.mark.parametrize(
    ("listen", "host"), [("10.0.0.5", "10.0.0.5"), ("wg0", "10.0.0.5"), ("127.0.0.1", "192.0.2.5")]
)
def test_a_first_manager_advertises_where_others_can_reach_it(listen: str, host: str) -> None:
    interfaces = [*HERE, Interface("wg0", ("10.0.0.5",))]
    found = select_addresses(InitRequest(listen_addr=listen), DaemonConfig(), interfaces)
    assert (found.address, found.data_address) == (f"{host}:2377", host)
