"""Calls the storage plugins of this node, to mount volumes and to ask for the node's ids."""

import asyncio
import contextlib
import logging
from pathlib import Path

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.csi.client import CSIPlugins
from common.csi.messages import STAGES, capability_types, volume_capability
from common.errors import ShoalError
from common.model.node import NodeCSIInfo, Topology
from common.model.volume import SharingMode
from common.protocol.cluster_volumes import NodeVolume

log = logging.getLogger(__name__)

CHECK_S = 5.0  # seconds between two searches for plugins to ask
AGAIN_S = 60.0  # ask each plugin again after this many seconds, because the node's id may change

STAGED, PUBLISHED = "staged", "published"


async def mount(plugins: CSIPlugins, volume: NodeVolume, directory: Path) -> None:
    """Let the CSI plugin of `volume` mount the volume at `directory`/published.

    Depending on the volume, `published` becomes a directory or a block device. Safe to repeat.
    Raises ShoalError, OSError.
    """
    staged, target = directory / STAGED, directory / PUBLISHED
    every = {
        "volume_id": volume.volume_id,
        "publish_context": volume.publish_context,
        "volume_capability": volume_capability(volume.access_mode),
        "secrets": volume.secrets,
        "volume_context": volume.volume_context,
    }
    async with plugins.connect(volume.driver) as plugin:
        stages = STAGES in capability_types(await plugin.call("Node/NodeGetCapabilities"), "rpc")
        if stages:
            with contextlib.suppress(FileExistsError):
                await run_in_thread_shielded(staged.mkdir)
            await plugin.call("Node/NodeStageVolume", staging_target_path=str(staged), **every)
        await plugin.call(
            "Node/NodePublishVolume",
            staging_target_path=str(staged) if stages else "",
            target_path=str(target),
            readonly=volume.access_mode.sharing is SharingMode.READONLY,
            **every,
        )


async def unmount(plugins: CSIPlugins, driver: str, volume_id: str, directory: Path) -> None:
    """Let the plugin unmount the volume. Safe to repeat. Raises ShoalError."""
    async with plugins.connect(driver) as plugin:
        target = str(directory / PUBLISHED)
        await plugin.call("Node/NodeUnpublishVolume", volume_id=volume_id, target_path=target)
        if STAGES in capability_types(await plugin.call("Node/NodeGetCapabilities"), "rpc"):
            staged = str(directory / STAGED)
            await plugin.call(
                "Node/NodeUnstageVolume", volume_id=volume_id, staging_target_path=staged
            )


class CsiNodeInfoCache:
    """The plugins' reports about this node.

    Managers need these reports before they can use a volume on this node.
    """

    def __init__(self, plugins: CSIPlugins) -> None:
        self._plugins = plugins
        self._found: dict[str, NodeCSIInfo] = {}
        self._asked: dict[str, float] = {}
        self._errors: dict[str, str] = {}

    @property
    def all(self) -> tuple[NodeCSIInfo, ...]:
        return tuple(self._found[name] for name in sorted(self._found))

    async def query_plugins(self) -> bool:
        """Ask new plugins, and plugins whose last answer is old, for this node's ids and location.

        Return whether a new plugin has answered.
        """
        names = await read_in_thread(self._plugins.names)
        now = asyncio.get_running_loop().time()
        self._found = {name: info for name, info in self._found.items() if name in names}
        known = set(self._found)
        due = (n for n in names if n not in self._found or now - self._asked[n] >= AGAIN_S)
        await asyncio.gather(*(self._learn(name, now) for name in due))
        return self._found.keys() != known

    async def _learn(self, name: str, now: float) -> None:
        try:
            self._found[name] = await self._ask(name)
            self._asked[name] = now
            self._errors.pop(name, None)
        except ShoalError as error:
            if self._errors.get(name) != str(error):  # do not log the same error again
                log.warning("cannot get this node's id from storage plugin %s: %s", name, error)
            self._errors[name] = str(error)

    async def _ask(self, name: str) -> NodeCSIInfo:
        async with self._plugins.connect(name) as plugin:
            answer = await plugin.call("Node/NodeGetInfo")
        place = answer["accessible_topology"]
        return NodeCSIInfo(
            plugin_name=name,
            node_id=answer["node_id"],
            max_volumes_per_node=max(answer["max_volumes_per_node"], 0),
            accessible_topology=place and Topology(segments=place["segments"]),
        )
