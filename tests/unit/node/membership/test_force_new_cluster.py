"""Tests the addresses of a manager that goes on alone (`swarm init --force-new-cluster`)."""

import pytest

from common.config import DaemonConfig
from common.errors import Invalid
from node.host.address import Interface
from node.membership.addresses.address_change import with_current_addresses
from node.membership.addresses.init_join_requests import InitRequest
from node.membership.credentials.identity import NodeIdentity
from node.membership.force_new_cluster import with_requested_addresses
from tests.unit.node.membership.identities import stored_identity

HERE = [Interface("eth0", ("192.0.2.3",), has_default_route=True)]
ROUTER = "203.0.113.5"


def after_command(before: NodeIdentity, config: DaemonConfig, **asked: str) -> NodeIdentity:
    """Return the addresses after the command, and after the start of the new cluster."""
    found = with_requested_addresses(InitRequest(**asked), before, config, HERE)  # type: ignore[arg-type]
    return with_current_addresses(found, config, HERE, lambda: "192.0.2.3")


@pytest.mark.parametrize("is_setting", [True, False])
def test_overlays_keep_their_address_if_a_routers_address_is_advertised(is_setting: bool) -> None:
    """It comes from the settings, or from the command that created or joined the cluster."""
    config = DaemonConfig(data_path_addr="192.0.2.3" if is_setting else "")
    before = stored_identity(data_path="" if is_setting else "192.0.2.3")
    found = after_command(before, config, advertise_addr=ROUTER)
    assert (found.address, found.data_address) == (f"{ROUTER}:2377", "192.0.2.3")
    assert [one.address for one in found.managers] == [f"{ROUTER}:2377"]


def test_a_changed_listen_port_is_also_advertised() -> None:
    found = after_command(stored_identity(), DaemonConfig(), listen_addr="0.0.0.0:2378")
    assert (found.listen, found.address) == ("0.0.0.0:2378", "192.0.2.3:2378")
    before = stored_identity(f"{ROUTER}:99", has_own_address=False, data_path="eth0")
    assert (
        after_command(before, DaemonConfig(), listen_addr="0.0.0.0:2378").address == f"{ROUTER}:99"
    )


def test_a_routers_address_cannot_be_used_for_overlays() -> None:
    with pytest.raises(Invalid, match="--data-path-addr"):
        after_command(stored_identity(), DaemonConfig(), advertise_addr=ROUTER)
    found = after_command(
        stored_identity(), DaemonConfig(), advertise_addr=ROUTER, data_path_addr="eth0"
    )
    assert (found.address, found.data_address) == (f"{ROUTER}:2377", "192.0.2.3")


def test_the_same_address_for_both_purposes_moves_for_both() -> None:
    lost = "198.51.100.7"
    before = stored_identity(f"{lost}:2377", lost, advertise=lost, data_path=lost)
    found = after_command(before, DaemonConfig(), advertise_addr="192.0.2.3")
    assert (found.address, found.data_address) == ("192.0.2.3:2377", "192.0.2.3")


def test_a_port_at_which_the_node_does_not_listen_is_refused() -> None:
    with pytest.raises(Invalid, match="listens on port 2377"):
        after_command(stored_identity(), DaemonConfig(), advertise_addr="192.0.2.3:2378")


def test_a_listen_address_that_the_machine_lacks_is_refused() -> None:
    with pytest.raises(Invalid, match="not an address of this machine"):
        after_command(stored_identity(), DaemonConfig(), listen_addr=ROUTER)
