"""Tests which reported task gives a service its size."""

from common.protocol.node_resources import TaskMemory
from manager.scheduler.task_sizes import UNKNOWN, TaskSizes


def tasks(*uses: int) -> list[TaskMemory]:
    return [TaskMemory(task_id=str(used), service_id="web", used=used, peak=900) for used in uses]


def test_the_largest_present_use_counts_and_no_peak() -> None:
    sizes = TaskSizes()
    sizes.put("a", tasks(70, 520), is_current=True)
    sizes.put("b", tasks(80), is_current=True)
    assert sizes.of("web").memory == 520
    sizes.put("a", tasks(70, 71), is_current=True)
    assert sizes.of("web").memory == 80


def test_a_lost_node_counts_only_while_no_other_has_a_task() -> None:
    sizes = TaskSizes()
    sizes.put("a", tasks(520), is_current=False)
    assert sizes.of("web").memory == 520
    sizes.put("b", tasks(70), is_current=True)
    assert sizes.of("web").memory == 70
    sizes.forget("a")
    sizes.put("b", [], is_current=True)
    assert sizes.of("web") == UNKNOWN
