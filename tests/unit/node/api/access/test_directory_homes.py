"""Tests the commands for homes with the name of a bind mount, which has slashes."""

from common.model.volume import CopyState, VolumeCopy, VolumeRecord

NAME = "shop:/srv/my db/home"


async def test_only_an_admin_chooses_the_node_of_a_directory(api) -> None:
    copy = VolumeCopy(node_id="gone", hostname="m9", state=CopyState.USED)
    record = VolumeRecord(id=NAME, copies=(copy,), home="gone", key="k", generation=1)
    await api.store.update(lambda tx: tx.put(record))
    path = f"/shoal/volumes/{NAME}"
    for method, target in (
        ("PUT", f"{path}/home?node=web"),
        ("DELETE", f"{path}/home"),
        ("POST", f"{path}/move?to=web"),
        ("POST", "/shoal/services/shop_web/restore"),
    ):
        assert (await api.call("deploy", method, target))[0] == 403
    await api.admin("PUT", f"{path}/home?node=web")
    assert api.store.view().get(VolumeRecord, NAME).home == "web"
    await api.admin("DELETE", f"{path}/home")
    assert api.store.view().get(VolumeRecord, NAME) is None
