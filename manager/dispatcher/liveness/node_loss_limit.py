"""Limits how many silent nodes are declared lost at the same time. Does no I/O.

If most nodes become silent together, the fault is probably in the leader's own network, not in all
of these nodes. Besides, the remaining machines could not take over so many tasks at once.
Kubernetes' node controller slows its evictions for the same reasons (`--unhealthy-zone-threshold`,
`--secondary-node-eviction-rate`), and stops them in small clusters. Shoal never stops them.
"""

# If more than this share of the nodes is silent or lost, only some of the silent nodes are declared
# lost in each round of ROUND_S seconds.
MANY_SHARE = 0.5
MANY_MIN = 3  # if fewer nodes are silent or lost, there is no limit
ROUND_S = 10.0
ROUND_SHARE = 20  # per round, 1/20 of the nodes may be declared lost, but at least one node


class NodeLossLimit:
    """Decides whether a silent node may be declared lost now, or only in a later round."""

    def __init__(self) -> None:
        self._lost = 0
        self._left = 0  # number of nodes that may still be declared lost in this round
        self.next_round = 0.0

    def reset(self) -> None:
        """Reset the count, because no node is silent any more."""
        self._lost = 0

    def try_declare_lost(self, now: float, silent: int, nodes: int) -> bool:
        """Whether one more node may be declared lost. If so, it is counted.

        If not, call this again at `next_round`. `nodes` is the number of nodes that are not lost
        yet, and `silent` the number of silent ones among them, including this node.
        """
        total = nodes + self._lost
        many = silent + self._lost
        if many >= MANY_MIN and many > MANY_SHARE * total:
            if now >= self.next_round:
                self.next_round = now + ROUND_S
                self._left = max(total // ROUND_SHARE, 1)
            if not self._left:
                return False
            self._left -= 1
        self._lost += 1
        return True
