"""Networks of the cluster (overlay) and of one node (bridge, host, none)."""

import datetime as dt

import msgspec

from common.model.base import ZERO_TIME, Model, Object

ENCRYPTED = "encrypted"
VNI_OPTION = "com.docker.network.driver.overlay.vxlanid_list"


class IPAMConfig(Model, frozen=True, kw_only=True):
    subnet: str = ""
    ip_range: str = msgspec.field(default="", name="IPRange")
    gateway: str = ""
    aux_address: dict[str, str] = msgspec.field(default={}, name="AuxiliaryAddresses")


class IPAM(Model, frozen=True, kw_only=True):
    driver: str = msgspec.field(default_factory=lambda: "default")
    options: dict[str, str] | None = msgspec.field(default_factory=lambda: None)
    config: tuple[IPAMConfig, ...] = msgspec.field(default_factory=tuple)


class NetworkSpec(Model, frozen=True, kw_only=True):
    """The body of `POST /networks/create`, and the stored settings of a cluster network."""

    name: str = msgspec.field(default_factory=str)
    labels: dict[str, str] = msgspec.field(default_factory=lambda: {})
    driver: str = ""
    scope: str = ""
    internal: bool = False
    attachable: bool = False
    ingress: bool = False
    config_only: bool = False
    config_from: dict[str, str] | None = None
    enable_ipv4: bool | None = msgspec.field(default=None, name="EnableIPv4")
    enable_ipv6: bool | None = msgspec.field(default=None, name="EnableIPv6")
    ipam: IPAM | None = msgspec.field(default=None, name="IPAM")
    options: dict[str, str] | None = None
    check_duplicate: bool = False

    @property
    def is_encrypted(self) -> bool:
        """Whether nodes encrypt the traffic of this network between them (`--opt encrypted`)."""
        return ENCRYPTED in (self.options or {})


OVERLAY = "overlay"
# Networks that exist on each node without being created. Services can use them by these names.
ON_EVERY_NODE = ("host", "bridge")
INGRESS = "ingress"


class Network(Object, frozen=True, kw_only=True):
    """An overlay network, or a network that each node creates itself (`is_node_local`).

    The allocator sets `vni` and `ipam` of overlay networks. Before that, `vni` is 0.
    """

    spec: NetworkSpec
    vni: int = 0
    ipam: IPAM = msgspec.field(default_factory=IPAM)
    pending_delete: bool = False
    allocation_error: str = ""
    container_names: dict[str, str] = {}  # name -> stack; see manager/queries/container_names.py

    @property
    def is_node_local(self) -> bool:
        """Whether each node creates the network itself, for its own tasks."""
        return self.spec.driver not in ("", OVERLAY)


def build_ingress_network(
    cluster_id: str,
    node_pool: str,
    name: str = INGRESS,
    labels: dict[str, str] | None = None,
    created_at: dt.datetime = ZERO_TIME,
) -> Network:
    """Return the ingress network (for published ports) in the form that clients expect.

    It is not stored: its addresses are those of `node_pool`, which has a subnet for each node.
    """
    return Network(
        id=f"{INGRESS}{cluster_id}"[:25],
        created_at=created_at,
        spec=NetworkSpec(
            name=name, labels=labels or {}, driver=OVERLAY, scope="swarm", ingress=True
        ),
        ipam=IPAM(config=(IPAMConfig(subnet=node_pool),)),
    )
