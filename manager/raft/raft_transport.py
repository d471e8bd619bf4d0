"""Sends Raft messages to the cluster listeners of other managers, as frames over mutual TLS.

Each manager sends over its own connections. The receiver must have the certificate of the expected
manager or, if its node id is still unknown, of any manager. Its cluster listener passes the frames
to `RaftNode.receive`.
"""

from common.crypto.tls import MANAGER, peer_identity
from common.wire import rpc
from manager.raft.message import Member
from manager.raft.peers import Dial, PeerConnection

PATH = "/raft/stream"


def make_dialer(client: rpc.Client) -> Dial:
    """Return the function with which `Peers` connects to other managers."""

    async def dial(member: Member) -> PeerConnection:
        # The node id of a new manager may still be unknown. In this case, accept any manager.
        host = member.node_id or MANAGER
        sender = await client.open_frame_sender(member.address, PATH, host=host)
        identity = peer_identity(sender.get_extra_info("ssl_object"))
        if identity is None or identity.role != MANAGER:
            sender.close()
            raise ConnectionError(f"{member.address} is not a manager")
        return sender

    return dial
