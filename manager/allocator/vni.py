"""Defines the ranges for the VXLAN identifiers (VNIs) of networks and the indexes of nodes."""

from common.model.cluster import NODE_POOL, Cluster, max_node_count
from common.model.network import VNI_OPTION, NetworkSpec
from manager.allocator.id_pool import IdPool

# Lower VNIs are left to Docker, which uses them from 4096 on, and to other VXLANs at the same site.
VNI_FIRST = 1 << 20
VNI_LOWEST = 2  # lowest VNI that a user may choose, because the nodes' own network has 1
VNI_LAST = (1 << 24) - 1
NODE_INDEX_FIRST = 1


def requested_vni(spec: NetworkSpec) -> int:
    """Return the VXLAN identifier that `spec` asks for, or 0 if it asks for none."""
    return int((spec.options or {}).get(VNI_OPTION, "0"))


def new_vni_pool() -> IdPool:
    return IdPool(VNI_FIRST, VNI_LAST)


def new_node_index_pool(cluster: Cluster | None) -> IdPool:
    """Return an `IdPool` with one index for each subnet that a node can get from the address pool.

    Index 0 is taken, because its subnet is used for published ports.
    """
    indexes = IdPool(NODE_INDEX_FIRST, max_node_count(cluster.node_pool if cluster else NODE_POOL))
    indexes.mark_used(0)
    return indexes
