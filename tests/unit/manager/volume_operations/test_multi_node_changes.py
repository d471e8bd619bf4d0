"""Tests the report of a command whose parts fail together."""

from manager.volume_operations.multi_node_changes import merge_progress
from manager.volume_operations.prepared_change import Progress


async def failing(error):
    yield Progress(error=error)


async def test_the_cause_comes_before_the_failures_that_follow_from_it():
    effect, cause = "the restore of volume b to m1 has not succeeded", "the disk is full"
    [end] = [one async for one in merge_progress([*map(failing, (effect, cause, effect))])]
    assert end.error.splitlines() == [cause, effect, effect]
