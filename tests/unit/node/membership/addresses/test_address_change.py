"""Tests what a node does when it starts with another address."""

import pytest
from msgspec.structs import replace

from common.config import DaemonConfig
from common.errors import Invalid
from node.host.address import Interface
from node.membership.addresses.address_change import (
    missing_address_warnings,
    with_current_addresses,
)
from node.membership.credentials.identity import NodeIdentity
from tests.unit.node.membership.identities import stored_identity


def on(*addresses: str, name: str = "eth0") -> list[Interface]:
    lengths = (24,) * len(addresses)
    return [Interface("lo", ("127.0.0.1",)), Interface(name, addresses, prefix_lengths=lengths)]


def follow(before: NodeIdentity, interfaces: list[Interface], **config: str) -> NodeIdentity:
    return with_current_addresses(before, DaemonConfig(**config), interfaces, lambda: "192.0.2.13")  # type: ignore[arg-type]


def after_start(before: NodeIdentity, interfaces: list[Interface], **config: str) -> NodeIdentity:
    """Like `follow`, but without what the node remembers for the next change."""
    return replace(follow(before, interfaces, **config), first_address="", interface="", beside=())


def test_a_node_keeps_an_address_that_its_machine_still_has() -> None:
    assert after_start(stored_identity(), on("192.0.2.3", "192.0.2.99")) == stored_identity()
    assert after_start(stored_identity("127.0.0.2:7", "127.0.0.2"), on()) == stored_identity(
        "127.0.0.2:7", "127.0.0.2"
    )


def test_a_lost_address_is_replaced_by_the_source_address_to_managers() -> None:
    before = stored_identity("100.64.0.1:2377", "100.64.0.1")
    assert after_start(before, on("192.0.2.13")) == stored_identity("192.0.2.13:2377", "192.0.2.13")
    back = follow(follow(before, on("192.0.2.13")), on("192.0.2.13", "100.64.0.1"))
    assert (back.address, back.data_address) == ("100.64.0.1:2377", "100.64.0.1")


def test_a_lost_address_is_used_again_when_the_machine_regains_it() -> None:
    """This includes nodes whose overlay traffic has another address of the same machine."""
    before = stored_identity(data="10.0.0.1", advertise="192.0.2.3", data_path="10.0.0.1")
    assert after_start(before, on("192.0.2.3", "10.0.0.1")) == before
    found = after_start(before, on("10.0.0.1", "192.0.2.13"))
    assert (found.address, found.data_address) == ("192.0.2.13:2377", "10.0.0.1")
    assert after_start(found, on("192.0.2.3", "10.0.0.1", "192.0.2.13")) == before


@pytest.mark.parametrize("setting", [{}, {"advertise_addr": "100.64.0.1"}])
@pytest.mark.parametrize("vpn", ["wg0", "eth0"])
def test_a_late_address_is_waited_for(vpn: str, setting: dict[str, str]) -> None:
    public = on("192.0.2.13")
    both = on("192.0.2.13", "100.64.0.1") if vpn == "eth0" else public + on("100.64.0.1", name=vpn)
    asked = stored_identity("100.64.0.1:2377", "100.64.0.1", advertise="100.64.0.1")
    before = follow(asked, both, **setting)
    assert follow(before, public, **setting) == before
    assert missing_address_warnings(before, both) == []
    assert "waits for its address 100.64.0.1" in missing_address_warnings(before, public)[0]


def test_a_late_interface_is_not_replaced_by_another() -> None:
    with pytest.raises(Invalid, match="wg0"):
        follow(stored_identity(advertise="wg0"), on("192.0.2.13"))


def test_a_new_address_on_the_same_interface_replaces_the_one_that_the_user_gave() -> None:
    before = follow(stored_identity(advertise="192.0.2.3"), on("192.0.2.3"))
    assert follow(before, on("169.254.7.7")).address == "192.0.2.3:2377"
    assert follow(before, on("198.51.100.7")).address == "198.51.100.7:2377"


@pytest.mark.parametrize("given", [None, ""], ids=["stored by 0.2.0", "new"])
def test_a_listen_address_is_never_replaced(given: str | None) -> None:
    before = stored_identity(listen="192.0.2.3:2377", advertise="192.0.2.3")
    before = replace(before, listen_interface=given)
    assert after_start(before, on("192.0.2.13")) == replace(before, data_address="192.0.2.13")


def test_a_listener_follows_the_interface_that_the_user_gave() -> None:
    before = replace(stored_identity(listen="192.0.2.3:2377"), listen_interface="eth0")
    found = follow(before, on("192.0.2.13"))
    assert found.listen == found.address == "192.0.2.13:2377"


def test_addresses_stored_by_release_0_1_0_are_also_updated() -> None:
    old = stored_identity(data="10.0.0.1", data_path="10.0.0.1", has_own_address=False)
    found = after_start(old, on("192.0.2.3", "10.0.0.1"))
    assert found == replace(old, has_own_address=True)
    assert after_start(found, on("10.0.0.1")).address == "192.0.2.13:2377"
    old = stored_identity(has_own_address=False)
    assert after_start(old, on("192.0.2.13")).address == "192.0.2.13:2377"


def test_a_node_uses_the_new_address_of_its_advertised_interface() -> None:
    found = after_start(stored_identity(advertise="eth0"), on("198.51.100.7"))
    assert (found.address, found.data_address) == ("198.51.100.7:2377", "198.51.100.7")


def test_address_settings_override_the_stored_addresses() -> None:
    found = after_start(
        stored_identity(advertise="eth0"), on("192.0.2.3"), advertise_addr="203.0.113.5:99"
    )
    assert found.address == "203.0.113.5:99"
    assert found.data_address == "192.0.2.3"  # tunnels between nodes end on this machine
    found = after_start(stored_identity(), on("192.0.2.3", "10.0.0.1"), data_path_addr="10.0.0.1")
    assert (found.address, found.data_address) == ("192.0.2.3:2377", "10.0.0.1")


def test_a_port_in_the_settings_replaces_the_port_of_swarm_init() -> None:
    """Other nodes get the new port, too."""
    found = after_start(stored_identity(), on("192.0.2.3"), listen_addr="0.0.0.0:2378")
    assert found == stored_identity("192.0.2.3:2378", listen="0.0.0.0:2378")
    assert after_start(found, on("192.0.2.3"), listen_addr="0.0.0.0:2378") == found
    assert after_start(found, on("192.0.2.3")) == found
    found = after_start(
        stored_identity(advertise="eth0:2377"), on("192.0.2.3"), listen_addr="eth0:2378"
    )
    assert (found.address, found.listen) == ("192.0.2.3:2378", "192.0.2.3:2378")


def test_an_advertised_port_without_a_listener_is_refused() -> None:
    settings = {"advertise_addr": "192.0.2.3:2377", "listen_addr": "0.0.0.0:2378"}
    with pytest.raises(Invalid, match=r"at 192\.0\.2\.3:2377, as it listens on port 2378"):
        after_start(stored_identity(), on("192.0.2.3"), **settings)
    settings["advertise_addr"] = "203.0.113.5:2377"  # the public address of a router
    assert after_start(stored_identity(), on("192.0.2.3"), **settings).address == "203.0.113.5:2377"


def test_the_advertised_address_of_a_router_is_kept() -> None:
    """It stays when the machine's own address changes."""
    routed = stored_identity("203.0.113.5:2377", "10.0.0.1", has_own_address=False)
    found = after_start(routed, on("192.0.2.13"))
    assert (found.address, found.data_address) == ("203.0.113.5:2377", "192.0.2.13")


@pytest.mark.parametrize("given", ["10.0.0.1", "wg0"])
def test_a_late_data_path_address_is_waited_for(given: str) -> None:
    found = follow(stored_identity(data="10.0.0.1", data_path=given), on("192.0.2.13"))
    assert (found.address, found.data_address) == ("192.0.2.13:2377", "10.0.0.1")
    assert "set data_path_addr for" in missing_address_warnings(found, on("192.0.2.13"))[0]


def test_a_node_without_any_address_does_not_start() -> None:
    def nowhere() -> str:
        raise Invalid("no way there")

    with pytest.raises(Invalid, match="no way"):
        with_current_addresses(stored_identity(), DaemonConfig(), on(), nowhere)


def test_an_interface_in_the_settings_moves_a_listener_at_the_advertised_address() -> None:
    before = replace(stored_identity(listen="192.0.2.3:2377"), listen_interface="")
    interfaces = [*on("192.0.2.3"), *on("10.0.0.1", name="eth1")]
    found = follow(before, interfaces, advertise_addr="eth1")
    assert (found.address, found.listen) == ("10.0.0.1:2377", "10.0.0.1:2377")


def test_a_node_behind_nat_keeps_its_public_address_and_waits_for_nothing() -> None:
    public = "192.0.2.3"
    before = stored_identity(advertise=public, data_path=public, has_own_address=False)
    before = replace(before, behind_nat=True)
    for interfaces in (on("10.0.0.5"), on("192.0.2.77")):
        assert after_start(before, interfaces) == before
        assert missing_address_warnings(before, interfaces) == []
    found = follow(before, on("10.0.0.5"), advertise_addr="203.0.113.9")
    assert (found.data_address, found.behind_nat) == ("203.0.113.9", True)
    found = follow(before, on("10.0.0.5"), data_path_addr="eth0")
    assert (found.data_address, found.behind_nat) == ("10.0.0.5", False)


@pytest.mark.parametrize(
    "config", [{}, {"advertise_addr": "eth0:2377"}, {"listen_addr": "eth0:2377"}]
)
def test_a_node_keeps_its_address_if_its_interface_gets_another(config: dict[str, str]) -> None:
    before = stored_identity(listen="192.0.2.3:2377", advertise="eth0", data_path="eth0")
    before = replace(before, listen_interface="eth0")
    assert after_start(before, on("203.0.113.9", "192.0.2.3"), **config) == before


def test_a_new_listen_port_stays_if_an_interface_was_advertised_with_its_port() -> None:
    state = stored_identity(advertise="eth0:2377")
    for _ in range(2):
        state = follow(state, on("192.0.2.3"), listen_addr="0.0.0.0:2378")
        assert state.address == "192.0.2.3:2378"


def test_the_settings_move_a_node_to_its_public_address_behind_nat() -> None:
    public, private = "11.0.0.1", on("10.0.0.5")
    both = {"advertise_addr": public, "data_path_addr": public}
    found = stored_identity("10.0.0.5:2377", "10.0.0.5")
    for _ in range(2):
        found = follow(found, private, **both)
        assert (found.data_address, found.behind_nat) == (public, True)
        assert missing_address_warnings(found, private) == []
    late = follow(stored_identity(f"{public}:2377", public), private, **both)
    assert not late.behind_nat
    assert missing_address_warnings(late, private)


def test_a_node_behind_nat_reports_a_data_path_address_that_it_lacks() -> None:
    before = stored_identity(advertise="192.0.2.3", data_path="192.0.2.3", has_own_address=False)
    found = follow(replace(before, behind_nat=True), on("10.0.0.5"), data_path_addr="10.0.0.55")
    assert "waits for its address 10.0.0.55" in "".join(
        missing_address_warnings(found, on("10.0.0.5"))
    )
