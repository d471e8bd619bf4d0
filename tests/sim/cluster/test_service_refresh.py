"""Follows the tag of an image with `service refresh`, as the job of examples/follow-tag does."""

from tests.sim.cluster.steps import deploy, deploy_role, output_of
from tests.support.cluster.cluster import simulated_cluster
from tests.support.cluster.queries import only_process
from tests.support.cluster.registry import Program


async def test_a_tag_is_followed_and_a_broken_image_is_tried_only_once():
    async def refresh(code=0):
        line = "service refresh shop_web"
        return await output_of(cluster, line, caller=deploy_role("shop"), code=code)

    update = {"order": "start-first", "failure_action": "rollback"}
    web = {"image": "web:stable", "deploy": {"update_config": update}}
    async with simulated_cluster() as cluster:
        cluster.registry.push("web:stable")
        await deploy(cluster, "shop", {"web": web})
        assert "is up to date" in await refresh()
        assert len(cluster.started) == 1

        cluster.registry.push("web:stable", Env=["RELEASE=2"])
        await refresh()
        assert await cluster.settle()
        second = only_process(cluster, "shop_web")
        assert second.env["RELEASE"] == "2"

        cluster.registry.push("web:stable", Program(start_error="no such file"))
        assert "rollback" in await refresh(code=1)
        assert await cluster.settle()
        assert "was rolled back. Push another image" in await refresh(code=1)
        assert cluster.running() == [second]
