"""Tests which settings are accepted for a new cluster."""

import base64

import pytest

from common.config import DaemonConfig
from common.errors import Invalid, NotSupported
from common.model.cluster import CAConfig, ClusterSpec, ExternalCA, RaftConfig
from node.membership.addresses.init_join_requests import InitRequest
from node.membership.cluster_bootstrap import check_init_request
from node.membership.credentials.root_ca import user_supplied_root_ca


@pytest.mark.parametrize(
    ("raft", "refused"),
    [
        (RaftConfig(), ""),
        (RaftConfig(election_tick=10, heartbeat_tick=1, snapshot_interval=5), ""),
        (RaftConfig(election_tick=3), "election tick = 3"),
        (RaftConfig(keep_old_snapshots=2), ""),
    ],
)
def test_raft_settings_that_shoal_would_ignore_are_refused(raft: RaftConfig, refused: str) -> None:
    """Docker's client sends 0 for settings that the user did not choose."""
    asked = InitRequest(spec=ClusterSpec(raft=raft))
    if not refused:
        check_init_request(asked, DaemonConfig())
        return
    with pytest.raises(NotSupported, match=refused):
        check_init_request(asked, DaemonConfig())


@pytest.mark.parametrize(
    ("asked", "says"),
    [
        (InitRequest(subnet_size=33), "subnet size 33 does not fit the address pool 10.0.0.0/8"),
        (InitRequest(subnet_size=4), "subnet size 4 does not fit the address pool 10.0.0.0/8"),
        (InitRequest(data_path_port=80), "data path port 80 is not between 1024 and 49151"),
        (InitRequest(availability="away"), "'away' is not active, pause or drain"),
    ],
)
def test_invalid_settings_of_a_new_cluster_are_refused(asked: InitRequest, says: str) -> None:
    with pytest.raises(Invalid, match=says):
        check_init_request(asked, DaemonConfig())


def _pem(name: str) -> str:
    body = base64.b64encode(name.encode()).decode()
    return f"-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n"


ONE, OTHER = _pem("one"), _pem("other")


@pytest.mark.parametrize(
    ("config", "root"),
    [
        (CAConfig(), ""),
        (CAConfig(signing_ca_cert=ONE, signing_ca_key="key"), ONE),
        (CAConfig(external_cas=(ExternalCA(url="a", ca_cert=ONE),)), ONE),
        (CAConfig(signing_ca_cert=ONE, external_cas=(ExternalCA(url="a"),)), ONE),
        (
            CAConfig(
                signing_ca_cert=ONE,
                external_cas=(ExternalCA(ca_cert=OTHER), ExternalCA(ca_cert=ONE)),
            ),
            ONE,
        ),
    ],
)
def test_a_new_cluster_can_get_a_given_root_certificate(config: CAConfig, root: str) -> None:
    assert user_supplied_root_ca(config) == root.strip()


@pytest.mark.parametrize(
    ("config", "refused"),
    [
        (CAConfig(signing_ca_key="key"), "but no certificate"),
        (CAConfig(signing_ca_cert=ONE), "key of the root certificate is missing"),
        (
            CAConfig(signing_ca_cert=ONE, external_cas=(ExternalCA(ca_cert=OTHER),)),
            "key of the root certificate is missing",
        ),
        (CAConfig(external_cas=(ExternalCA(url="a"),)), "cacert=FILE"),
        (
            CAConfig(external_cas=(ExternalCA(ca_cert=ONE), ExternalCA(ca_cert=OTHER))),
            "different root certificates",
        ),
    ],
)
def test_a_root_certificate_without_its_key_is_refused(config: CAConfig, refused: str) -> None:
    with pytest.raises(Invalid, match=refused):
        user_supplied_root_ca(config)
