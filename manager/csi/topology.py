"""Finds the locations of the nodes, so that a volume is created where they can reach it.

Does no I/O.
"""

import zlib
from collections.abc import Iterable

from common.model.node import Availability, Node, NodeState, Topology
from common.model.volume import ClusterVolume, TopologyRequirement

# Maximum number of locations in one request, because plugins may refuse larger requests
PLACES_MAX = 1000

_Segments = tuple[tuple[str, str], ...]


def topology_requirement(
    volume: ClusterVolume, nodes: Iterable[Node]
) -> TopologyRequirement | None:
    """Return where a new volume can be created, so that nodes with its plugin can use it.

    Return None if the plugin reports no locations for its nodes.

    Nodes that do not accept tasks at the moment are left out, unless there are no others. The
    preferred location depends on the volume's id, so that volumes are spread over the zones.
    """
    usable, others = set[_Segments](), set[_Segments]()
    for node in nodes:
        is_usable = (
            node.status.state is NodeState.READY and node.spec.availability is Availability.ACTIVE
        )
        for info in node.description.csi_info:
            place = info.accessible_topology
            if info.plugin_name == volume.driver and place is not None and place.segments:
                (usable if is_usable else others).add(tuple(sorted(place.segments.items())))
    found = sorted(usable or others)
    if not found:
        return None
    first = zlib.crc32(volume.id.encode()) % len(found)
    order = (found[first:] + found[:first])[:PLACES_MAX]
    places = tuple(Topology(segments=dict(each)) for each in order)
    return TopologyRequirement(requisite=places, preferred=places)
