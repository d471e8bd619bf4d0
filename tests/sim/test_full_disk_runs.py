"""Tests that `stack run` gets a node whose disk is full: it is how users delete files there."""

from msgspec.structs import replace

from common.model.extension_labels import STACK
from common.model.mounts import Mount
from common.model.node import Node
from common.model.stack_run import RunConfig
from common.model.task import ContainerSpec, Task
from manager.api.stack_run import store_one_off_job
from tests.support.simulation.small_nodes import SmallNodes


async def test_a_command_runs_at_a_volume_that_has_filled_its_disk() -> None:
    async with SmallNodes(a=640) as cluster:
        [node] = cluster.store.view().find(Node)
        engine = replace(node.description.engine, engine_version="0.6.0")
        current = replace(node, description=replace(node.description, engine=engine))
        await cluster.store.update(lambda tx: tx.put(current))
        mounts = (Mount(type="volume", source="uploads", target="/uploads"),)
        container = ContainerSpec(image="app:100", mounts=mounts)
        await cluster.create("shop_web", "", container_spec=container, labels={STACK: "shop"})
        await cluster.wait(5)
        cluster.disk["a"] = 0
        await cluster.wait(2)
        config = RunConfig(service="web", entrypoint=("sh",))
        await cluster.store.update(lambda tx: store_one_off_job(tx, "run", "shop", config))
        await cluster.wait(2)
        [task] = cluster.store.view().find(Task, service_id="run")
        assert (task.node_id, task.status.err) == ("a", "")
