"""Calls the controllers of storage plugins (CSI) for the cluster's volumes."""

from collections.abc import Mapping
from typing import Protocol

from common.csi.client import CSIPlugins, Plugin, PluginFailed
from common.csi.messages import (
    CREATES,
    HAS_CONTROLLER,
    HAS_PLACES,
    PUBLISHES,
    capability_types,
    volume_capability,
)
from common.model.extension_labels import VOLUME_ID
from common.model.node import Topology
from common.model.volume import ClusterVolume, TopologyRequirement, VolumeInfo

Secrets = Mapping[str, str]


class Controller(Protocol):
    """The interface to create, publish and delete volumes. All methods raise ShoalError.

    Calls can be repeated. If a step was already done, it is not done again.
    """

    async def create(
        self, volume: ClusterVolume, secrets: Secrets, places: TopologyRequirement | None
    ) -> VolumeInfo:
        """Create the volume. `places` are the locations of the nodes.

        If the plugin refuses to create the volume, raises PluginFailed with `final` set to True.
        After other errors, the volume may exist, also because of an earlier call.
        """
        ...

    async def delete(self, volume: ClusterVolume, secrets: Secrets) -> None: ...

    async def publish(self, volume: ClusterVolume, node: str, secrets: Secrets) -> dict[str, str]:
        """Attach the volume to a node. Return the data that the node needs to mount it.

        `node` is the plugin's own id for the node.
        """
        ...

    async def unpublish(self, volume: ClusterVolume, node: str, secrets: Secrets) -> None: ...


class CSIController:
    """Calls the plugins on this machine.

    If a plugin cannot create volumes, its volumes must exist already.
    """

    def __init__(self, plugins: CSIPlugins) -> None:
        self._plugins = plugins

    async def create(
        self, volume: ClusterVolume, secrets: Secrets, places: TopologyRequirement | None
    ) -> VolumeInfo:
        async with self._plugins.connect(volume.driver) as plugin:
            services = await _services(plugin)
            if _existing_id(volume) or CREATES not in await _abilities(plugin, services):
                return _existing(volume)
            spec, room = volume.spec, volume.spec.capacity_range
            wanted = spec.accessibility_requirements or (places if HAS_PLACES in services else None)
            answer = await plugin.call(
                "Controller/CreateVolume",
                name=storage_volume_name(volume),
                parameters=volume.options,
                volume_capabilities=[volume_capability(volume.access_mode)],
                secrets=secrets,
                capacity_range=room
                and {"required_bytes": room.required_bytes, "limit_bytes": room.limit_bytes},
                accessibility_requirements=wanted
                and {
                    "requisite": [{"segments": each.segments} for each in wanted.requisite],
                    "preferred": [{"segments": each.segments} for each in wanted.preferred],
                },
            )
        made = answer["volume"]
        if made is None or not made["volume_id"]:
            raise PluginFailed(f"plugin {volume.driver} created a volume without an id")
        reached = tuple(Topology(segments=each["segments"]) for each in made["accessible_topology"])
        return VolumeInfo(
            capacity_bytes=made["capacity_bytes"],
            volume_context=made["volume_context"],
            volume_id=made["volume_id"],
            accessible_topology=reached,
        )

    async def delete(self, volume: ClusterVolume, secrets: Secrets) -> None:
        # The storage existed before the cluster used it, so it is not deleted
        if _existing_id(volume):
            return
        async with self._plugins.connect(volume.driver) as plugin:
            if CREATES in await _abilities(plugin):
                await plugin.call("Controller/DeleteVolume", volume_id=_id(volume), secrets=secrets)

    async def publish(self, volume: ClusterVolume, node: str, secrets: Secrets) -> dict[str, str]:
        async with self._plugins.connect(volume.driver) as plugin:
            if PUBLISHES not in await _abilities(plugin):
                return {}
            if not node:
                raise PluginFailed(f"plugin {volume.driver} has not reported its id for the node")
            answer = await plugin.call(
                "Controller/ControllerPublishVolume",
                volume_id=_id(volume),
                node_id=node,
                volume_capability=volume_capability(volume.access_mode),
                secrets=secrets,
                volume_context=volume.info.volume_context if volume.info is not None else {},
            )
        context: dict[str, str] = answer["publish_context"]
        return context

    async def unpublish(self, volume: ClusterVolume, node: str, secrets: Secrets) -> None:
        async with self._plugins.connect(volume.driver) as plugin:
            # Without a node id, the plugin would detach the volume from all nodes.
            if node and PUBLISHES in await _abilities(plugin):
                await plugin.call(
                    "Controller/ControllerUnpublishVolume",
                    volume_id=_id(volume),
                    node_id=node,
                    secrets=secrets,
                )


def storage_volume_name(volume: ClusterVolume) -> str:
    """Return the name that the plugin should give to the volume in its storage.

    Plugins treat equal names as the same volume. So the name must differ from those of other
    clusters and earlier volumes. Some plugins require that it starts with a letter, and has no
    capital letters.
    """
    return f"shoal-{volume.id}".lower()


def _existing_id(volume: ClusterVolume) -> str:
    return volume.labels.get(VOLUME_ID, "")


def _existing(volume: ClusterVolume) -> VolumeInfo:
    """Return the description of storage that already exists.

    The volume's options tell the node how to mount it.
    """
    places = volume.spec.accessibility_requirements
    return VolumeInfo(
        volume_id=_existing_id(volume) or volume.name,
        volume_context=volume.options,
        accessible_topology=places.requisite if places is not None else (),
    )


def _id(volume: ClusterVolume) -> str:
    return volume.info.volume_id if volume.info is not None else ""


async def _services(plugin: Plugin) -> set[int]:
    return capability_types(await plugin.call("Identity/GetPluginCapabilities"), "service")


async def _abilities(plugin: Plugin, services: set[int] | None = None) -> set[int]:
    """Return the numbers of the capabilities that the plugin's controller reports.

    Return an empty set if the plugin has no controller.
    """
    if HAS_CONTROLLER not in (services if services is not None else await _services(plugin)):
        return set()
    return capability_types(await plugin.call("Controller/ControllerGetCapabilities"), "rpc")
