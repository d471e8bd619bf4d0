"""Tests the requests and the output of `shoal node drain`."""

from typing import Any

import pytest
from click.testing import CliRunner, Result

from cli.client.client import Client
from cli.client.errors import ApiError, CliError, MalformedResponse
from cli.main import shoal
from cli.waiting.drain import DrainTimeout, wait_drained


class _Node:
    """Plays a node whose tasks end one after the other."""

    def __init__(self, *left: int, state: str = "ready") -> None:
        self._left, self._state = list(left), state

    def get(self, path: str, **query: Any) -> Any:
        if path == "/nodes/n1":
            return {"Spec": {"Availability": "drain"}, "Status": {"State": self._state}}
        if path == "/shoal/nodes/n1/drain":
            return []
        assert (path, query["filters"]) == ("/tasks", {"node": ["n1"]})
        count = self._left.pop(0) if len(self._left) > 1 else self._left[0]
        gone = {"ID": "old", "DesiredState": "shutdown", "Status": {"State": "shutdown"}}
        there = [
            {
                "ID": f"t{i}",
                "Name": f"web.{i}.t{i}",
                "DesiredState": "shutdown",
                "Status": {"State": "running"},
            }
            for i in range(count)
        ]
        return [task | {"CreatedAt": "2026-01-01"} for task in (gone, *there)]


def test_drain_shows_progress_until_all_tasks_have_left(capsys: pytest.CaptureFixture[str]) -> None:
    wait_drained(_Node(2, 2, 1, 0), "n1", None, pause=lambda _: None)  # type: ignore[arg-type]
    assert capsys.readouterr().out.splitlines() == [
        "0 of 2 tasks have left: web.0, web.1 stopping",
        "1 of 2 tasks have left: web.0 stopping",
        "2 of 2 tasks have left: drained",
    ]


def test_drain_continues_after_the_command_timed_out() -> None:
    time = iter(range(100))
    with pytest.raises(
        DrainTimeout, match="the node still has 1 task after 5 s; the drain continues"
    ):
        wait_drained(
            _Node(1),  # type: ignore[arg-type]
            "n1",
            5,
            clock=lambda: next(time),
            pause=lambda _: None,
        )


WAITS = "waits for m3, which is drained and has its volume data"
STEPS = [
    {"Action": "move", "Service": "web", "ToNode": "m1"},
    {"Action": "wait", "Service": "db", "ToNode": "", "Reason": WAITS},
    {"Action": "move", "Service": "kv", "ToNode": "m2", "Reason": "starts without its files"},
]
COPIES = [{"Name": "data", "State": "home", "Services": ["db"]}]


def db_task(day: int, state: str, error: str = "") -> dict[str, Any]:
    return {
        "ID": f"t{day}",
        "Name": f"db.1.t{day}",
        "ServiceID": "d",
        "Slot": 1,
        "Spec": {"ContainerSpec": {"Image": "db:1"}},
        "CreatedAt": f"2026-01-0{day}T00:00:00Z",
        "DesiredState": "shutdown" if state in ("shutdown", "failed") else "running",
        "Status": {"State": state, "Err": error},
    }


def run(patch: pytest.MonkeyPatch, *words: str, **other: Any) -> tuple[Result, list[str]]:
    """Run a command against a daemon that answers as `other` says. Return its changes, too."""
    task = db_task(1, "shutdown")
    answers = {
        "m3": {"ID": "n3", "Version": {"Index": 1}, "Spec": {}, "Description": {"Hostname": "m3"}},
        "n3": {"Spec": {"Availability": "drain"}, "Status": {"State": "ready"}},
        "update": {"Steps": STEPS},
        "volumes": {"Volumes": COPIES},
        "drain": [],
        "moves": ApiError(404, "page not found"),  # as from a leader of 0.7.0
        "tasks": [task],
        "wanted": [db_task(2, "pending", WAITS)],
        "services": [{"ID": "d", "Spec": {"Name": "db"}}],
        "info": {"Swarm": {"LocalNodeState": "active"}},
        "version": {"Platform": {"Name": "Shoal"}},
    } | other
    changes = []

    def call(_: Client, method: str, path: str, *, query: Any, **__: Any) -> Any:
        if method != "GET" and not query.get("dryRun"):
            return changes.append(path)
        is_wanted = path == "/tasks" and not query.get("filters")
        found = answers["wanted" if is_wanted else path.rpartition("/")[2]]
        if isinstance(found, Exception):
            raise found
        return found() if callable(found) else found

    patch.setattr(Client, "call", call)
    return CliRunner().invoke(shoal, ["-H", "unix:///none", *words]), changes


@pytest.mark.parametrize("words", [["drain"], ["update", "--availability", "drain"]])
def test_a_real_drain_warns_as_its_dry_run_does(monkeypatch: pytest.MonkeyPatch, words) -> None:
    result, changes = run(monkeypatch, "node", *words, "m3")
    assert (result.exit_code, result.stdout, changes) == (0, "m3\n", ["/nodes/n3/update"])
    assert result.stderr.splitlines() == [
        f"Warning: db: a task will not run: {WAITS}",
        "Warning: kv: its task on m2 starts without its files",
        "Note: draining moves no files. These volumes stay on m3: data (of db). To move one: "
        "shoal volume move VOLUME NODE",
    ]


@pytest.mark.parametrize("unaware", [{"update": {"Steps": []}}, {"wanted": []}])
def test_a_drain_does_not_end_with_drained_while_a_service_waits(
    monkeypatch: pytest.MonkeyPatch, unaware: dict[str, Any]
) -> None:
    """The plan of a repeated drain is empty, and the scheduler may not have seen a new task yet."""
    result, _ = run(monkeypatch, "node", "drain", "--wait", "m3", **unaware)
    assert result.stdout.endswith("drained, but db waits; see: shoal why\n")


def test_an_older_leader_moves_no_volumes_and_drains_nothing(monkeypatch) -> None:
    result, changes = run(monkeypatch, "node", "drain", "--move-volumes", "m3")
    assert (result.exit_code, changes) == (1, [])
    assert "needs managers with 0.8.0" in f"{result.stderr}{result.exception}"


@pytest.mark.parametrize(
    ("error", "is_said"),
    [
        (ApiError(404, "page not found"), False),
        (ApiError(409, "the leading manager m1 has an earlier release of Shoal"), False),
        (ApiError(503, "too slow"), True),
        (MalformedResponse("cut off"), True),
        (ConnectionResetError("reset"), True),
    ],
)
def test_a_drain_says_why_it_has_no_moves_unless_the_leader_is_older(monkeypatch, error, is_said):
    result, changes = run(monkeypatch, "node", "drain", "m3", moves=error)
    assert (result.exit_code, result.stdout, changes) == (0, "m3\n", ["/nodes/n3/update"])
    assert (str(error) in result.stderr) is is_said


def test_a_drain_works_without_its_plan(monkeypatch: pytest.MonkeyPatch) -> None:
    result, changes = run(monkeypatch, "node", "drain", "m3", update=ApiError(503, "too slow"))
    assert (result.exit_code, changes) == (0, ["/nodes/n3/update"])
    assert "is unknown: too slow" in result.stderr


def test_a_node_that_leaves_names_the_volumes_that_it_takes_along(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    container = {"Labels": {"com.docker.swarm.service.name": "db"}, "Mounts": [{"Name": "data"}]}
    volumes = [
        {"Name": "data", "Driver": "local"},
        {"Name": "nfs", "Driver": "local", "Options": {"type": "nfs"}},
    ]
    result, changes = run(
        monkeypatch, "swarm", "leave", json=[container], volumes={"Volumes": volumes}
    )
    assert "with it: data (of db). Services" in result.stderr
    assert changes == ["/swarm/leave"]
    result, changes = run(
        monkeypatch, "swarm", "leave", json=[container], volumes=ApiError(503, "no manager")
    )
    assert (result.exit_code, changes) == (0, ["/swarm/leave"])


def test_a_drain_does_not_wait_for_a_node_that_is_down() -> None:
    with pytest.raises(CliError, match="the node is down, so 2 tasks may still run there"):
        wait_drained(_Node(2, state="down"), "n1", 0)  # type: ignore[arg-type]
    wait_drained(_Node(0, state="down"), "n1", 0)  # type: ignore[arg-type]


def test_a_drain_waits_for_successors(monkeypatch) -> None:
    states = iter(["starting", "running"])
    result, _ = run(
        monkeypatch,
        *("node", "drain", "--wait", "m3"),
        update={"Steps": []},
        wanted=lambda: [db_task(2, next(states))],
    )
    ends = [line.rpartition(": ")[2] for line in result.stdout.splitlines()]
    assert ends == ["m3", "db.1 starting elsewhere", "drained"]


def test_a_drain_fails_only_if_failing_successors_keep_a_task_there(monkeypatch) -> None:
    later = [*(db_task(day, "failed", "exit 3") for day in (2, 3, 4)), db_task(5, "ready")]
    result, _ = run(
        monkeypatch, "node", "drain", "--wait", "m3", tasks=[db_task(1, "running")], wanted=later
    )
    assert result.exit_code == 1
    assert "db.1 does not start on another node: exit 3" in str(result.exception)
    result, _ = run(
        monkeypatch, "node", "drain", "--wait", "m3", update={"Steps": []}, wanted=later
    )
    assert result.stdout.endswith("drained, but db waits; see: shoal why\n")


def test_the_failures_of_an_earlier_release_do_not_fail_a_drain(monkeypatch) -> None:
    broken = {"Spec": {"ContainerSpec": {"Image": "db:2"}}}
    history = [db_task(day, "failed", "exit 3") | broken for day in (2, 3, 4)]
    old = iter(["running", "running", "running", "shutdown"])
    new = iter([[], *([db_task(5, state)] for state in ("preparing", "starting", "running"))])
    result, _ = run(
        monkeypatch,
        *("node", "drain", "--wait", "m3"),
        update={"Steps": []},
        tasks=lambda: [db_task(1, next(old))],
        wanted=lambda: history + next(new),
    )
    assert result.stdout.endswith(": drained\n")


def test_a_drain_fails_if_a_task_stays_because_its_dependency_keeps_failing(monkeypatch) -> None:
    web = {"ServiceID": "w", "Name": "web.1.t"}
    later = [*(db_task(day, "failed", "exit 3") for day in (2, 3, 4)), db_task(5, "ready")]
    looks = iter([[db_task(1, "shutdown"), db_task(1, "running") | web]] * 3)
    result, _ = run(
        monkeypatch,
        *("node", "drain", "--wait", "m3"),
        tasks=lambda: next(looks),
        wanted=[*later, db_task(2, "new", "waits for service db (healthy)") | web],
    )
    assert "db.1 does not start on another node: exit 3" in str(result.exception)


@pytest.mark.parametrize("state", ["running", "pending"])
def test_a_drain_names_the_services_that_it_takes_down(monkeypatch, state) -> None:
    tasks = [db_task(2, "pending", WAITS), db_task(3, state) | {"Slot": 2}]
    result, _ = run(monkeypatch, "node", "drain", "--wait", "m3", wanted=tasks)
    assert (result.exit_code, "db is down" in result.stderr) == (0, state == "pending")
