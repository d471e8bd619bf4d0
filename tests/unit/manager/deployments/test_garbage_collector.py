"""Tests what a pass of the garbage collector reads while a removed stack has variables."""

from common.model.base import Annotations
from common.model.stack import LeftoverVariables, Stack
from common.model.stack_inputs import StackInputs
from common.model.volume import CopyState, VolumeCopy, VolumeRecord
from manager.deployments.garbage_collector import PAUSE, GarbageCollector
from tests.support.fakes.counted_reads import count_reads
from tests.support.fakes.memory_proposer import memory_store


async def test_a_pass_finds_the_stacks_without_volumes_and_reads_no_volume(monkeypatch):
    def fill(tx):
        leftover = LeftoverVariables(inputs=StackInputs())
        for name in ("stack7", "bare"):
            tx.put(Stack(id=name, spec=Annotations(name=name), leftover=leftover))
        for number in range(100):
            copy = VolumeCopy(node_id="m1", state=CopyState.FOUND, stack=f"stack{number}")
            tx.put(VolumeRecord(id=f"stack{number}_data", copies=(copy,)))

    def collect(tx):
        collector = GarbageCollector()
        collector.reconcile(tx, tx.now)
        collector.reconcile(tx, tx.now + PAUSE)

    store = memory_store()
    await store.update(fill)
    reads = count_reads(monkeypatch)
    await store.update(collect)
    assert reads[VolumeRecord] == 0
    assert [stack.id for stack in store.view().all(Stack)] == ["stack7"]
