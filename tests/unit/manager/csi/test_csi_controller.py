"""Tests the requests to the controller of a storage plugin, which records them."""

import contextlib
from collections.abc import AsyncIterator
from typing import Any

import pytest
from msgspec.structs import replace

from common.csi.messages import CREATES, HAS_CONTROLLER, HAS_PLACES
from common.model.extension_labels import VOLUME_ID
from common.model.node import Availability, Topology
from common.model.volume import ClusterVolume, TopologyRequirement, VolumeInfo
from manager.csi.csi_controller import CSIController
from manager.csi.topology import topology_requirement
from tests.support import build


class Storage:
    """A plugin that creates one disk for each name, like those of clouds."""

    def __init__(self, *services: int) -> None:
        self.services = services
        self.asked: list[dict[str, Any]] = []
        self.disks: dict[str, str] = {}

    @contextlib.asynccontextmanager
    async def connect(self, name: str) -> AsyncIterator["Storage"]:
        yield self

    async def call(self, method: str, **request: Any) -> dict[str, Any]:
        if method == "Identity/GetPluginCapabilities":
            return {"capabilities": [{"service": {"type": each}} for each in self.services]}
        if method == "Controller/ControllerGetCapabilities":
            return {"capabilities": [{"rpc": {"type": CREATES}}]}
        if method == "Controller/DeleteVolume":
            self.disks = {n: id for n, id in self.disks.items() if id != request["volume_id"]}
            return {}
        self.asked.append(request)
        id = self.disks.setdefault(request["name"], f"disk-{len(self.asked)}")
        made = {"volume_id": id, "capacity_bytes": 0, "volume_context": {}}
        return {"volume": made | {"accessible_topology": []}}


def topology(zone: str) -> Topology:
    return Topology(segments={"zone": zone})


async def create(
    storage: Storage, volume: ClusterVolume, places: TopologyRequirement | None = None
) -> VolumeInfo:
    return await CSIController(storage).create(volume, {}, places)  # type: ignore[arg-type]


async def test_two_volumes_with_the_same_name_get_different_disks() -> None:
    """Two clusters may use the same cloud account, or a volume was removed with `rm --force`."""
    storage = Storage(HAS_CONTROLLER)
    mine, theirs = (replace(build.volume(made=False), id=id) for id in ("1a", "2b"))
    first = await create(storage, mine)
    assert await create(storage, mine) == first  # a repeated call creates no second volume
    assert (await create(storage, theirs)).volume_id != first.volume_id
    assert list(storage.disks) == ["shoal-1a", "shoal-2b"]


@pytest.mark.parametrize("services", [(HAS_CONTROLLER, HAS_PLACES), (HAS_CONTROLLER,)])
async def test_a_plugin_learns_where_a_new_volume_must_be_reachable(
    services: tuple[int, ...],
) -> None:
    """Plugins with a topology get that of the nodes. The user's own choice has priority."""
    storage, volume = Storage(*services), build.volume(made=False)
    await create(storage, volume, TopologyRequirement(requisite=(topology("a"),)))
    expected = {"requisite": [{"segments": {"zone": "a"}}], "preferred": []}
    assert storage.asked[0]["accessibility_requirements"] == (
        expected if HAS_PLACES in services else None
    )
    wish = TopologyRequirement(preferred=(topology("b"),))
    volume = replace(volume, spec=replace(volume.spec, accessibility_requirements=wish))
    await create(storage, volume, TopologyRequirement(requisite=(topology("a"),)))
    expected = {"requisite": [], "preferred": [{"segments": {"zone": "b"}}]}
    assert storage.asked[1]["accessibility_requirements"] == expected


@pytest.mark.parametrize(("services", "id"), [((), ""), ((HAS_CONTROLLER,), "vol-0123")])
async def test_existing_storage_is_used_with_its_options_and_never_deleted(
    services: tuple[int, ...], id: str
) -> None:
    storage = Storage(*services)
    storage.disks["by hand"] = id
    volume = replace(
        build.volume(made=False), options={"server": "nas"}, labels={VOLUME_ID: id} if id else {}
    )
    info = await create(storage, volume)
    assert info == VolumeInfo(volume_id=id or "data", volume_context={"server": "nas"})
    await CSIController(storage).delete(replace(volume, info=info), {})  # type: ignore[arg-type]
    assert (storage.asked, storage.disks) == ([], {"by hand": id})


def test_a_new_volume_must_be_reachable_from_the_nodes_with_its_plugin() -> None:
    """Drained nodes count only if there are no others. The preferred zone depends on the volume."""
    nodes = [
        build.node("n1", zone="a"),
        build.node("n2", zone="b"),
        build.node("n3", zone="b"),
        build.node("n4", zone="c", availability=Availability.DRAIN),
        build.node("n5"),
    ]
    first = set[str]()
    for number in range(20):
        found = topology_requirement(replace(build.volume(), id=f"v{number}"), nodes)
        assert found is not None
        assert sorted(each.segments["zone"] for each in found.requisite) == ["a", "b"]
        assert found.preferred == found.requisite
        first.add(found.preferred[0].segments["zone"])
    assert first == {"a", "b"}
    assert topology_requirement(build.volume(), nodes[3:]) == TopologyRequirement(
        requisite=(topology("c"),), preferred=(topology("c"),)
    )
    assert topology_requirement(build.volume(), nodes[4:]) is None
    assert topology_requirement(replace(build.volume(), driver="other"), nodes) is None
