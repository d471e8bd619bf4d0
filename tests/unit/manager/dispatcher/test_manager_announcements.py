"""Tests which nodes the leader informs about its address, and how often."""

import itertools

from msgspec.structs import replace

from common.model.node import Node
from manager.dispatcher.manager_announcements import AT_ONCE, LOOK_S, MOST_S, AnnouncementSchedule
from tests.support import build


def nodes(count: int) -> list[Node]:
    return [replace(build.node(f"n{number}"), listener="a:1") for number in range(count)]


def test_notices_to_a_node_become_less_frequent() -> None:
    schedule, apart = AnnouncementSchedule(), nodes(1)
    told = [second for second in range(300) if schedule.take_due_nodes(apart, float(second))]
    waits = [after - before for before, after in itertools.pairwise(told)]
    assert waits[0] == LOOK_S
    assert waits == sorted(waits)
    assert waits[-1] == MOST_S


def test_a_node_that_was_connected_meanwhile_gets_a_notice_at_once() -> None:
    schedule, [node] = AnnouncementSchedule(), nodes(1)
    for second in range(100):
        schedule.take_due_nodes([node], float(second))
    assert schedule.take_due_nodes([node], 100.0) == []
    assert schedule.take_due_nodes([], 101.0) == []
    assert schedule.take_due_nodes([node], 102.0) == [node]


def test_all_nodes_get_a_notice_although_few_get_it_at_a_time() -> None:
    schedule, apart, told = AnnouncementSchedule(), nodes(3 * AT_ONCE), set()
    for second in range(3):
        due = schedule.take_due_nodes(apart, second / 10)
        assert len(due) == AT_ONCE
        told |= {node.id for node in due}
    assert len(told) == len(apart)
