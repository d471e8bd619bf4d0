"""The state of this node's cluster membership, for code that only reads it."""

from typing import TYPE_CHECKING

from common.crypto.tls import MANAGER
from common.errors import Locked

if TYPE_CHECKING:
    from node.membership.member import ClusterMembership
    from node.membership.paused_manager import PausedManager


class LocalNodeState:
    """The state of this node's cluster membership.

    This class itself stands for a node in no cluster. The subclass `Swarm` runs a
    membership.
    """

    def __init__(self) -> None:
        self._member: ClusterMembership | None = None
        self.joining = False
        self.locked = False
        self._error = ""

    @property
    def error(self) -> str:
        """Why this node cannot take part in its cluster, permanently or for now; "" if it can."""
        return self._error or (self._member.obstacle if self._member else "")

    @error.setter
    def error(self, text: str) -> None:
        self._error = text

    @property
    def warnings(self) -> tuple[str, ...]:
        return self._member.warnings if self._member else ()

    @property
    def state(self) -> str:
        """The state in Docker's terms: inactive, pending, active, locked or error."""
        if self.error:
            return "error"
        if self.locked:
            return "locked"
        if self._member is None or (self.joining and not self._member.welcomed.is_set()):
            return "pending" if self.joining else "inactive"
        return "active"

    @property
    def member(self) -> "ClusterMembership | None":
        return self._member

    @property
    def node_id(self) -> str:
        return self._member.state.node_id if self._member else ""

    @property
    def address(self) -> str:
        """This node's own address, without a port."""
        return self._member.state.address.rpartition(":")[0] if self._member else ""

    @property
    def is_manager(self) -> bool:
        return self._member is not None and self._member.manager is not None

    @property
    def paused(self) -> "PausedManager | None":
        """This node's manager while it waits for space on its disk."""
        return self._member.paused if self._member else None

    @property
    def is_manager_starting_or_stopping(self) -> bool:
        """Whether this node has a manager's certificate, but its manager is starting or ending."""
        member = self._member
        if member is None or member.manager is not None or member.paused or self.error:
            return False
        return member.trust.role == MANAGER

    @property
    def managers(self) -> list[tuple[str, str]]:
        """The managers that this node knows, as (node id, HOST:PORT)."""
        found = self._member.state.managers if self._member else ()
        return [(manager.node_id, manager.address) for manager in found]

    def check_unlocked(self) -> None:
        """Raise Locked if this manager needs the unlock key before it can do anything."""
        if self.locked:
            raise Locked
