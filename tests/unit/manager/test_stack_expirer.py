"""A stack expires only when its time has passed, and takes along only its own volumes."""

import asyncio
import contextlib
import datetime as dt
import random

from msgspec.structs import replace

from common.ids import IdGenerator
from common.model.extension_labels import STACK
from common.model.mounts import Mount, VolumeOptions
from common.model.node import NodeState
from common.model.service import Service
from common.model.stack import Stack, StackSpec
from common.model.task import ContainerSpec
from common.model.volume import CopyState, VolumeCopy, VolumeRecord
from common.protocol.local_volumes import REMOVE, VolumeReply
from manager.api.stacks import Stacks
from manager.deployments import expiry
from manager.stack_expirer import StackExpirer
from tests.support import build
from tests.support.fakes.memory_proposer import LoopClock, memory_store

HOUR = 3600


class FastClock:
    def now(self):
        return LoopClock().now() + dt.timedelta(days=1000)


class Nodes:
    def __init__(self):
        self.removed = []

    async def request(self, node_id, request):
        if request.action == REMOVE:
            self.removed.append(request.name)
        return VolumeReply(request_id="", is_done=True)


def mounting(name, *volumes):
    options = VolumeOptions(labels={STACK: "pr-1"})
    mounts = tuple(
        Mount(source=v, target=f"/{v}", volume_options=None if v == "external" else options)
        for v in volumes
    )
    container = ContainerSpec(image="web:1", mounts=mounts)
    return build.service(name, labels={STACK: name.partition("_")[0]}, container_spec=container)


def record(name, node="n1"):
    copy = VolumeCopy(node_id=node, state=CopyState.USED, stack="pr-1", users=("pr-1_web",))
    return VolumeRecord(id=name, copies=(copy,), home=node)


def node(name, state=NodeState.READY):
    made = build.node(name)
    engine = replace(made.description.engine, engine_version="0.6.0")
    description = replace(made.description, engine=engine)
    return replace(made, description=description, status=replace(made.status, state=state))


async def test_only_the_own_volumes_go_and_not_before_their_time():
    store, nodes, clock = memory_store(), Nodes(), LoopClock()
    ids = IdGenerator(random.Random(1))
    stacks = Stacks(store=store, ids=ids, clock=clock, secrets=None, configs=None)
    web = mounting("pr-1_web", "own", "away", "older", "external", "shared")
    spec = StackSpec(name="pr-1", services=(web.spec,))

    async def put(*objects):
        await store.update(lambda tx: [tx.put(each) for each in objects])

    async def lead(seconds):
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(StackExpirer(store, stacks, nodes, FastClock()).run(), seconds)

    def deploy(tx):
        expires = expiry.after_deployment(tx, spec, "3h", clock.now())
        tx.put(web)
        stacks.store_compose_file(tx, spec)
        expiry.store_expiry(tx, "pr-1", expires)

    await put(node("n1"), node("n2", NodeState.DOWN), record("older"))
    await store.update(deploy)
    await put(*map(record, ("own", "external", "shared")), record("away", "n2"))
    await put(mounting("shop_web", "shared"))
    await lead(2.5 * HOUR)
    assert not store.view().get(Service, web.id).pending_delete
    await lead(1.1 * HOUR)
    assert store.view().get(Service, web.id).pending_delete
    assert nodes.removed == []
    await store.update(lambda tx: tx.delete(Service, web.id))
    await lead(HOUR)
    assert nodes.removed == ["own"]
    await put(node("n2"))
    await lead(HOUR)
    assert nodes.removed == ["own", "away"]
    assert store.view().find(Stack) == []
