"""Finds the tasks that have moved to other nodes, by comparing lists of tasks. Does no I/O."""

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

WANTED = {"desired-state": ["ready", "running"]}  # the filter for these lists


class MovedTask(NamedTuple):
    name: str
    source: str  # ids of nodes
    destination: str


class TaskPlaces:
    """The node on which each replica was last seen."""

    def __init__(self) -> None:
        self._nodes: dict[tuple[str, int], str] = {}  # by the service's id and the slot

    def update(self, tasks: Iterable[Mapping[str, Any]]) -> list[MovedTask]:
        """Return the replicas that are on another node than in the earlier lists."""
        newest = {
            (task["ServiceID"], task["Slot"]): task
            for task in sorted(tasks, key=lambda task: task["CreatedAt"])
            if task.get("Slot") and task.get("NodeID") and "JobIteration" not in task
        }
        moved = []
        for slot, task in newest.items():
            node = task["NodeID"]
            if (before := self._nodes.get(slot, node)) != node:
                name = task.get("Name", "").rpartition(".")[0] or task["ID"]
                moved.append(MovedTask(name, before, node))
            self._nodes[slot] = node
        return sorted(moved)
