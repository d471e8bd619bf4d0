"""Messages with which the leader has a node try the overlay data path to some other nodes."""

import msgspec

SENDERS_MAX = 3  # maximum number of addresses in `PathReport.refused`
SAMPLES = 20  # number of small probes that measure the packet loss to a node


class PathCheck(msgspec.Struct, frozen=True, kw_only=True, tag="path-check"):
    """Asks a node to use the cluster's MTU, and to send probes to `peers` (node indexes)."""

    number: int
    mtu: int  # the smallest MTU of all nodes; 0: not known yet
    peers: tuple[int, ...] = ()


class PathReport(msgspec.Struct, frozen=True, kw_only=True, tag="path-report"):
    """The answer to the `PathCheck` with this `number`. Sizes include VXLAN's headers."""

    number: int
    # The node's clock after it got the request, and before it answered, in seconds since 1970
    began: float
    ended: float
    mtu: int = 0  # that of the node's interface, or its setting; 0: not known
    probes: bool = False  # whether the node has sent the probes, and answers those of others
    # Node index -> largest size that got an answer, or 0. Nodes that answered in full are left out.
    lost: dict[int, int] = {}
    dropped: dict[int, int] = {}  # node index -> number of `SAMPLES` without an answer, if any
    heard: tuple[int, ...] = ()  # those of `lost` whose own probes have arrived lately
    refused: tuple[str, ...] = ()  # sources of overlay packets that the node has dropped lately
    conntrack_full: int = 0  # the size of the conntrack table if it is full or nearly so, else 0
    # Peers that answer through the overlay, but not through the tunnel of encrypted networks
    closed_tunnels: tuple[int, ...] = ()
