"""Messages that tell a node the addresses of all managers.

A node without a session needs them if the managers have new addresses, for example because the
cluster was restored from a backup on other machines.

    leader                                    node without a session
      POST /managers  ManagerListNotice ──►   tries these managers at once
                                        ◄──   ManagerListReply

After a restore, the old managers can still run and have sessions with each other. An old manager
ends its session if the `index` in a notice is much higher than its own, because such a notice comes
from the restored cluster. Nodes accept notices only from managers with a certificate of their
cluster.
"""

import msgspec

from common.protocol.dispatcher import ManagerAddress

PATH = "/managers"


class ManagerListNotice(msgspec.Struct, frozen=True, kw_only=True):
    """The addresses of the cluster's managers.

    If `managers` is empty, the sender only asks to which manager the node is connected. Before a
    restore, this finds managers that still run.

    `index` is the index of the last log entry in the leader's store.
    """

    managers: tuple[ManagerAddress, ...] = ()
    index: int = 0


class ManagerListReply(msgspec.Struct, frozen=True, kw_only=True):
    """The node's answer. `connected_to` is HOST:PORT of the manager with its session, or ""."""

    connected_to: str = ""
