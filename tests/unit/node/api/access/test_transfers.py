"""Tests who may copy the files of a task, and connect to its ports."""

import pytest


@pytest.mark.parametrize("route", ["copy-from?path=/", "copy-to?path=/", "port-forward?port=80"])
async def test_transfers_need_the_right_to_exec(api, route):
    async def status(role: str, service: str = "shop_web") -> int:
        return (await api.call(role, "POST", f"/services/{service}/{route}"))[0]

    assert await status("deploy") == 201
    assert (await status("view"), await status("deploy", "rival_web")) == (403, 404)
    privileged = {"shoal.privileged": "on"}
    await api.update("admin", "shop_web", lambda spec: spec["Labels"].update(privileged))
    assert (await status("deploy"), await status("admin")) == (403, 201)
