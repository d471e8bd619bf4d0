"""Tests who may copy the files of a task, and connect to its ports."""

import pytest
from msgspec.structs import replace

from common.model.node import Node
from common.model.task import Task
from tests.support import build


@pytest.mark.parametrize("route", ["copy-from?path=/", "copy-to?path=/", "port-forward?port=80"])
async def test_transfers_need_the_right_to_exec(api, route):
    async def status(role: str, service: str = "shop_web") -> int:
        return (await api.call(role, "POST", f"/services/{service}/{route}"))[0]

    def install(tx, release: str) -> None:
        for id in {task.node_id for task in tx.find(Task)}:
            node = tx.get(Node, id) or replace(build.node("new"), id=id)
            engine = replace(node.description.engine, engine_version=release)
            tx.put(replace(node, description=replace(node.description, engine=engine)))

    for release, expected in (("0.4.0", 409), ("0.5.0", 201)):
        await api.store.update(lambda tx, release=release: install(tx, release))
        assert await status("deploy") == expected
    assert (await status("view"), await status("deploy", "rival_web")) == (403, 404)
    privileged = {"shoal.privileged": "on"}
    await api.update("admin", "shop_web", lambda spec: spec["Labels"].update(privileged))
    assert (await status("deploy"), await status("admin")) == (403, 201)
