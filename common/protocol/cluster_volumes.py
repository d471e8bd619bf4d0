"""Messages about the cluster volumes that a node should mount, or has unmounted.

manager ─► agent   NodeVolumes         all volumes of the node, after each change
agent ─► manager   VolumesUnmounted    volumes that the agent has unmounted
"""

import msgspec

from common.model.volume import AccessMode


class NodeVolume(msgspec.Struct, frozen=True, kw_only=True):
    """A volume that the plugin's controller has published to the node.

    It has all data that the plugin needs on the node. `volume_id` is the plugin's id for the
    volume.
    """

    id: str
    name: str
    driver: str
    volume_id: str
    access_mode: AccessMode
    volume_context: dict[str, str] = {}
    publish_context: dict[str, str] = {}
    secrets: dict[str, str] = {}


class NodeVolumes(msgspec.Struct, frozen=True, kw_only=True, tag="volumes"):
    """All cluster volumes of a node.

    The node should mount the volumes in `mounted`, and unmount all others. `leaving` has the data
    that plugins need to unmount volumes.
    """

    mounted: tuple[NodeVolume, ...] = ()
    leaving: tuple[NodeVolume, ...] = ()


class VolumesUnmounted(msgspec.Struct, frozen=True, kw_only=True, tag="volumes-unmounted"):
    """The node has unmounted these volumes, so the plugin's controller may detach them."""

    ids: tuple[str, ...]
