"""Tests the order of tasks in tables."""

from typing import Any

import pytest

from cli.client.client import Client
from cli.output.views.tasks import show_tasks


class Daemon(Client):
    def __init__(self) -> None: ...

    def get(self, path: str, **given: Any) -> Any:
        if path == "/services":
            return [{"ID": "s1", "Spec": {"Name": "web"}}]
        return [
            {"ID": id, "Description": {"Hostname": id}, "Status": {"State": state}}
            for id, state in (("m1", "ready"), ("m2", "down"))
        ]


def task(id: str, node: str, second: int, **place: int) -> dict[str, Any]:
    at = f"2026-01-01T00:00:0{second}Z"
    status = {"State": "running", "Timestamp": at}
    return {
        "ID": id,
        "ServiceID": "s1",
        "NodeID": node,
        "CreatedAt": at,
        "DesiredState": "running",
        "Status": status,
        "Spec": {},
        **place,
    }


@pytest.mark.parametrize(
    ("tasks", "expect"),
    [
        (
            [
                task("old", "m1", 1, Slot=1),
                task("new", "m2", 2, Slot=1),
                task("2", "m1", 1, Slot=2),
            ],
            ["new", "old", "2"],
        ),
        (
            [task("old", "m1", 1), task("other", "m2", 3), task("new", "m1", 2)],
            ["new", "old", "other"],
        ),
    ],
    ids=["a slot that moved to another node", "of a global service"],
)
def test_the_newest_task_of_each_slot_is_listed_first(
    tasks: list[dict[str, Any]], expect: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    show_tasks(Daemon(), tasks, quiet=True, output="table")
    assert capsys.readouterr().out.split() == expect


def test_tasks_on_a_node_that_is_down_are_marked(
    capsys: pytest.CaptureFixture[str],
) -> None:
    ended = task("3", "m2", 1, Slot=3)
    ended["Status"]["State"] = "failed"
    tasks = [task("1", "m1", 1, Slot=1), task("2", "m2", 1, Slot=2), ended]
    show_tasks(Daemon(), tasks, quiet=False, output="table")
    lines = capsys.readouterr().out.splitlines()[1:]
    assert ["node is down" in line for line in lines] == [False, True, False]


def test_a_template_gets_the_plain_name_of_an_earlier_task(capsys):
    earlier = {"ID": "a", "ServiceID": "s", "Slot": 1, "CreatedAt": "", "Spec": {}}
    earlier |= {"DesiredState": "shutdown", "Status": {"State": "failed", "Timestamp": ""}}
    tasks = [earlier, earlier | {"ID": "b"}]
    show_tasks(Daemon(), tasks, quiet=False, output="{{.Name}}", no_resolve=True)
    assert capsys.readouterr().out == "s.1\ns.1\n"
