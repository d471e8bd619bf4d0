"""A ring that drops what all watchers have read must not cost any of them an event."""

from hypothesis import given
from hypothesis import strategies as st

from common.model.node import Node, NodeSpec
from manager.store.change import Event
from manager.store.watch import CommitBuffer


def push(ring: CommitBuffer, version: int) -> None:
    ring.push(version, [Event("create", Node(id=str(version), spec=NodeSpec()), None)], 1)


@given(st.lists(st.sampled_from(["push", "push", "open", "take", "take last", "close"])))
def test_each_watcher_gets_all_its_events_and_no_more_are_kept(steps) -> None:
    ring, version, unread = CommitBuffer(), 0, {}
    ring.keeps_read = False
    for step in steps:
        if step == "push":
            push(ring, version := version + 1)
            for ids in unread.values():
                ids.append(str(version))
            assert ring.size[0] == max(map(len, unread.values()), default=1)
        elif step == "open":
            unread[ring.watch(None)] = []
        elif unread:
            watcher = list(unread)[-1 if step == "take last" else 0]
            assert [event.object.id for event in watcher.take_events()] == unread[watcher]
            unread[watcher] = []
            if step == "close":
                watcher.close()
                del unread[watcher]


async def test_a_watcher_that_only_waits_holds_no_commits() -> None:
    ring = CommitBuffer()
    ring.keeps_read = False
    with ring.watch(None) as watcher:
        for version in range(1, 10):
            push(ring, version)
            assert await watcher.wait()
    assert ring.size[0] == 1
