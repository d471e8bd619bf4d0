"""The stored identities of nodes."""

from common.crypto.tls import Credentials, Identity
from common.protocol.dispatcher import ManagerAddress
from manager.ca.certificates import sign
from node.membership.credentials.identity import NodeIdentity
from tests.unit.manager.ca.sample_root import KEY, NOW, REQUEST, ROOT

STATE = NodeIdentity(
    node_id="n" * 25,
    cluster_id="c" * 25,
    address="192.0.2.1:2377",
    listen="0.0.0.0:2377",
    data_address="192.0.2.1",
    managers=(ManagerAddress(node_id="m", address="192.0.2.2:2377"),),
)
HELD = Credentials(
    root=ROOT[0],
    certificate=sign(*ROOT, REQUEST, Identity("n" * 25, "worker", "c" * 25), NOW),
    key=KEY,
)
OTHER = ManagerAddress(node_id="other", address="192.0.2.1:2377")


def stored_identity(
    address: str = "192.0.2.3:2377",
    data: str = "192.0.2.3",
    listen: str = "0.0.0.0:2377",
    advertise: str = "",
    data_path: str = "",
    has_own_address: bool = True,
) -> NodeIdentity:
    own = ManagerAddress(node_id="me", address=address)
    return NodeIdentity(
        node_id="me",
        cluster_id="c",
        address=address,
        listen=listen,
        data_address=data,
        managers=(OTHER, own),
        advertise=advertise,
        data_path=data_path,
        has_own_address=has_own_address,
    )
