"""Numbers the assignments that are sent to each node. Does no I/O."""


class AssignmentNumbers:
    """The number of the last assignment of each node, and of the last one that the node applied.

    The numbers continue in the node's next session.
    """

    def __init__(self) -> None:
        self._last: dict[str, int] = {}
        self._applied: dict[str, int] = {}

    def next(self, node_id: str) -> int:
        """Return the number for a new assignment."""
        self._last[node_id] = number = self.last(node_id) + 1
        return number

    def last(self, node_id: str) -> int:
        """Return the number of the last assignment, or 0 if there was none."""
        return self._last.get(node_id, 0)

    def has_applied(self, node_id: str, number: int) -> bool:
        """Whether the node has applied the assignment `number`."""
        return self._applied.get(node_id, 0) >= number

    def apply(self, node_id: str, number: int) -> bool:
        """Record that the node has applied all assignments up to `number`.

        Return False if this was known before, or if there is no such assignment.
        """
        if self.has_applied(node_id, number) or number > self.last(node_id):
            return False
        self._applied[node_id] = number
        return True

    def forget(self, node_id: str) -> None:
        """Forget a node that was removed from the cluster."""
        self._last.pop(node_id, None)
        self._applied.pop(node_id, None)
