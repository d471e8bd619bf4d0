"""Messages for storage plugins (Container Storage Interface, version 1).

These are only the messages that cluster volumes need. Names and numbers are those of the
specification's csi.proto.
"""

from typing import Any

from common.model.volume import AccessMode, AccessScope, SharingMode
from common.wire.protobuf import NUMBER, TEXT, TEXTS_BY_NAME, Field, Table

_NONE: Table = {}

_TOPOLOGY: Table = {"segments": Field(1, TEXTS_BY_NAME)}
_TOPOLOGIES: Table = {
    "requisite": Field(1, _TOPOLOGY, repeated=True),
    "preferred": Field(2, _TOPOLOGY, repeated=True),
}
_TYPE: Table = {"type": Field(1, NUMBER)}
_MOUNT: Table = {"fs_type": Field(1, TEXT), "mount_flags": Field(2, TEXT, repeated=True)}
_CAPABILITY: Table = {
    "block": Field(1, _NONE),
    "mount": Field(2, _MOUNT),
    "access_mode": Field(3, {"mode": Field(1, NUMBER)}),
}
_CAPACITY: Table = {"required_bytes": Field(1, NUMBER), "limit_bytes": Field(2, NUMBER)}
_VOLUME: Table = {
    "capacity_bytes": Field(1, NUMBER),
    "volume_id": Field(2, TEXT),
    "volume_context": Field(3, TEXTS_BY_NAME),
    "accessible_topology": Field(5, _TOPOLOGY, repeated=True),
}


def _capabilities(kind: str) -> Table:
    return {"capabilities": Field(1, {kind: Field(1, _TYPE)}, repeated=True)}


# Service and method name -> message types of request and answer.
METHODS: dict[str, tuple[Table, Table]] = {
    "Identity/GetPluginCapabilities": (_NONE, _capabilities("service")),
    "Controller/ControllerGetCapabilities": (_NONE, _capabilities("rpc")),
    "Controller/CreateVolume": (
        {
            "name": Field(1, TEXT),
            "capacity_range": Field(2, _CAPACITY),
            "volume_capabilities": Field(3, _CAPABILITY, repeated=True),
            "parameters": Field(4, TEXTS_BY_NAME),
            "secrets": Field(5, TEXTS_BY_NAME),
            "accessibility_requirements": Field(7, _TOPOLOGIES),
        },
        {"volume": Field(1, _VOLUME)},
    ),
    "Controller/DeleteVolume": (
        {"volume_id": Field(1, TEXT), "secrets": Field(2, TEXTS_BY_NAME)},
        _NONE,
    ),
    "Controller/ControllerPublishVolume": (
        {
            "volume_id": Field(1, TEXT),
            "node_id": Field(2, TEXT),
            "volume_capability": Field(3, _CAPABILITY),
            "readonly": Field(4, NUMBER),
            "secrets": Field(5, TEXTS_BY_NAME),
            "volume_context": Field(6, TEXTS_BY_NAME),
        },
        {"publish_context": Field(1, TEXTS_BY_NAME)},
    ),
    "Controller/ControllerUnpublishVolume": (
        {
            "volume_id": Field(1, TEXT),
            "node_id": Field(2, TEXT),
            "secrets": Field(3, TEXTS_BY_NAME),
        },
        _NONE,
    ),
    "Node/NodeGetCapabilities": (_NONE, _capabilities("rpc")),
    "Node/NodeGetInfo": (
        _NONE,
        {
            "node_id": Field(1, TEXT),
            "max_volumes_per_node": Field(2, NUMBER),
            "accessible_topology": Field(3, _TOPOLOGY),
        },
    ),
    "Node/NodeStageVolume": (
        {
            "volume_id": Field(1, TEXT),
            "publish_context": Field(2, TEXTS_BY_NAME),
            "staging_target_path": Field(3, TEXT),
            "volume_capability": Field(4, _CAPABILITY),
            "secrets": Field(5, TEXTS_BY_NAME),
            "volume_context": Field(6, TEXTS_BY_NAME),
        },
        _NONE,
    ),
    "Node/NodeUnstageVolume": (
        {"volume_id": Field(1, TEXT), "staging_target_path": Field(2, TEXT)},
        _NONE,
    ),
    "Node/NodePublishVolume": (
        {
            "volume_id": Field(1, TEXT),
            "publish_context": Field(2, TEXTS_BY_NAME),
            "staging_target_path": Field(3, TEXT),
            "target_path": Field(4, TEXT),
            "volume_capability": Field(5, _CAPABILITY),
            "readonly": Field(6, NUMBER),
            "secrets": Field(7, TEXTS_BY_NAME),
            "volume_context": Field(8, TEXTS_BY_NAME),
        },
        _NONE,
    ),
    "Node/NodeUnpublishVolume": (
        {"volume_id": Field(1, TEXT), "target_path": Field(2, TEXT)},
        _NONE,
    ),
}

# Numbers of the capabilities that plugins report.
HAS_CONTROLLER = 1  # PluginCapability.Service.CONTROLLER_SERVICE
HAS_PLACES = 2  # PluginCapability.Service.VOLUME_ACCESSIBILITY_CONSTRAINTS
CREATES = 1  # ControllerServiceCapability.RPC.CREATE_DELETE_VOLUME
PUBLISHES = 2  # ControllerServiceCapability.RPC.PUBLISH_UNPUBLISH_VOLUME
STAGES = 1  # NodeServiceCapability.RPC.STAGE_UNSTAGE_VOLUME

# Access mode -> its number in VolumeCapability.AccessMode.Mode
_MODES = {
    (AccessScope.SINGLE, SharingMode.READONLY): 2,  # SINGLE_NODE_READER_ONLY
    (AccessScope.MULTI, SharingMode.READONLY): 3,  # MULTI_NODE_READER_ONLY
    (AccessScope.MULTI, SharingMode.NONE): 4,  # MULTI_NODE_SINGLE_WRITER
    (AccessScope.MULTI, SharingMode.ONEWRITER): 4,
    (AccessScope.MULTI, SharingMode.ALL): 5,  # MULTI_NODE_MULTI_WRITER
}
_SINGLE_NODE_WRITER = 1


def volume_capability(mode: AccessMode) -> dict[str, Any]:
    """Return the CSI volume capability for an access mode."""
    found: dict[str, Any] = {
        "access_mode": {"mode": _MODES.get((mode.scope, mode.sharing), _SINGLE_NODE_WRITER)}
    }
    if mode.block_volume is not None:
        return found | {"block": {}}
    mount = mode.mount_volume
    if mount is None:
        return found | {"mount": {}}
    return found | {"mount": {"fs_type": mount.fs_type, "mount_flags": mount.mount_flags}}


def capability_types(answer: dict[str, Any], kind: str) -> set[int]:
    """Return the numbers of the capabilities in a plugin's answer. `kind`: "service" or "rpc"."""
    return {item[kind]["type"] for item in answer["capabilities"] if item[kind] is not None}
