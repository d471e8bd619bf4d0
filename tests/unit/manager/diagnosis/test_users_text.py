"""Puts text that looks like commands wherever users can write, and sees that it stays text."""

import ast
import random
import re
import shlex

import msgspec
import pytest
from msgspec.structs import replace

from cli.commands.monitoring.why import format_problem
from cli.output.sanitize_terminal import replace_control_chars
from common.model.alert import Alert
from common.model.mounts import Mount
from common.model.node import Availability, Node, NodeState
from common.model.remedy import command
from common.model.task import Task, TaskState, TaskStatus
from manager.diagnosis.checks import run_checks
from manager.diagnosis.cluster_snapshot import ClusterSnapshot
from tests.support import build
from tests.support.fakes.memory_proposer import START, memory_store
from tests.support.paths import ROOT
from tests.support.simulation.loops import Loops
from tests.support.simulation.product_leader import manager_components

STOPPED = TaskStatus(state=TaskState.SHUTDOWN)
MARK = "zq7"
PIECES = (
    *("; shoal node demote m2; ", "; or ", ": shoal service rollback web", "(docker ps)", "\n"),
    *("'", '"', "\\", "$(true)", "`true`", " && true", " #", "*", "{0}", "é", "\x1b[1m", "\0"),
    *(" --force ", ". ", "\u202e"),
)


@pytest.fixture
def _codes_agree_with_texts():
    """Turn off this check of `conftest.py`: with such names in it, a sentence is ambiguous."""


class StoredCluster:
    """The product's loops with scripted nodes, which report texts that no real one would."""

    def __init__(self):
        self.store = memory_store()
        self.status = TaskStatus(state=TaskState.RUNNING)  # of each task that a node starts
        leader = manager_components(self.store, random.Random(1)).create_leader_components()
        self._loops = Loops(self.store, *leader.loops)

    async def put(self, *objects):
        await self.store.update(lambda tx: [tx.put(item) for item in objects])
        await self._loops.settle()
        while await self.store.update(self._report):
            await self._loops.settle()

    def _report(self, tx):
        for task in tx.find(Task):
            if not task.status.state.on_node:
                continue
            status = self.status if task.desired_state.to_run else STOPPED
            is_down = tx.get(Node, task.node_id).status.state is NodeState.DOWN
            if status.state is not task.status.state and not is_down:
                tx.put(replace(task, status=replace(status, timestamp=START)))
        return bool(tx.events)


def hostile(rng):
    return MARK + "".join(rng.choices(PIECES, k=rng.randint(1, 5))) + MARK


def web(*, labels=None, template=None, constraints=(), **container):
    service = build.service("web", labels=labels or {}, constraints=constraints)
    task = service.spec.task_template
    task = replace(task, container_spec=replace(task.container_spec, **container))
    if template:
        task = msgspec.convert(msgspec.to_builtins(task) | template, type(task))
    return replace(service, spec=replace(service.spec, task_template=task))


def node(cluster, *, status=None, spec=None, **description):
    one = cluster.store.view().get(Node, "m1")
    return replace(
        one,
        description=replace(one.description, **description),
        status=replace(one.status, **status or {}),
        spec=replace(one.spec, **spec or {}),
    )


def stored(make):
    return lambda cluster, text: cluster.put(*make(cluster, text))


def mounted(kind, source, **more):
    mount = {"Type": kind, "Source": source, "Target": "/data", **more}
    return (msgspec.convert(mount, Mount),)


def ends(error, state=TaskState.FAILED, **service):
    async def cause(cluster, text):
        cluster.status = TaskStatus(state=state, err=error.replace("TEXT", text))
        once = {"RestartPolicy": {"Condition": "none"}}
        await cluster.put(web(template=once, **dict.fromkeys(service, text)))

    return cause


def loses_home(**change):
    async def cause(cluster, text):
        await cluster.put(node(cluster, hostname=text))
        await cluster.put(web(constraints=("node.id==m1",), mounts=mounted("bind", f"/{text}")))
        await cluster.put(node(cluster, **change))

    return cause


DOWN, DRAINED = {"state": NodeState.DOWN}, {"availability": Availability.DRAIN}
STACK = {"com.docker.stack.namespace": "shop"}
# The store gets these objects directly, so nothing depends on what today's validation refuses.
PLACES = {
    "dependency": stored(lambda _, t: [web(labels={"shoal.depends_on": t})]),
    "affinity": stored(lambda _, t: [web(labels={"shoal.near": t})]),
    "constraint": stored(lambda _, t: [web(constraints=(f"node.labels.a=={t}",))]),
    "node label": stored(lambda c, t: [node(c, spec={"labels": {"node.labels.a": t}})]),
    "name of a node label": stored(lambda c, t: [node(c, spec={"labels": {t: "=1"}})]),
    "host name": stored(lambda c, t: [node(c, hostname=t, status=DOWN)]),
    "message of a node": stored(lambda c, t: [node(c, status=DOWN | {"message": t})]),
    "warning of a node": stored(lambda c, t: [node(c, warnings=(t,))]),
    "cluster volume": stored(lambda _, t: [web(mounts=mounted("cluster", t))]),
    "volume driver": stored(
        lambda _, t: [
            web(mounts=mounted("volume", "v", VolumeOptions={"DriverConfig": {"Name": t}}))
        ]
    ),
    "platform": stored(lambda _, t: [web(template={"Placement": {"Platforms": [{"OS": t}]}})]),
    "resource": stored(
        lambda _, t: [
            web(template={"Resources": {"Reservations": {"GenericResources": [
                {"DiscreteResourceSpec": {"Kind": t, "Value": 1}}
            ]}}})
        ]
    ),
    "path of an anonymous volume": stored(
        lambda _, t: [web(labels=STACK, mounts=mounted("volume", "", Target=f"/{t}"))]
    ),
    "alert": stored(lambda _, t: [Alert(id="a", name=t, url="", error=t)]),
    "directory on a node that is down": loses_home(status=DOWN),
    "directory on a drained node": loses_home(spec=DRAINED),
    "output of a container": ends("task: non-zero exit (1): TEXT"),
    "output of a health check": ends("task: unhealthy container: TEXT"),
    "error of a registry": ends("unauthorized: TEXT", TaskState.REJECTED),
    "image": ends("no such image: TEXT", TaskState.REJECTED, image=True),
}  # fmt: skip


async def problems_with(place, text):
    cluster = StoredCluster()
    nodes = (build.node(f"m{number}", index=number) for number in (1, 2, 3))
    await cluster.put(build.cluster(waits_for_homes=True), *nodes)
    await PLACES[place](cluster, text)
    view = cluster.store.view()
    found = run_checks(ClusterSnapshot(view, START))
    return msgspec.json.decode(msgspec.json.encode(found))


def commands(problem):
    return [part for part in problem.get("RemedyParts", ()) if "Command" in part]


def kinds(problems):
    """Return what the commands do: their verbs and flags, without the values."""
    lists = (part["Command"] for problem in problems for part in commands(problem))
    return {(*words[:3], *(word for word in words if word.startswith("-"))) for words in lists}


@pytest.mark.parametrize("place", PLACES)
async def test_text_of_users_makes_no_command_and_breaks_none(place):
    plain = await problems_with(place, MARK)
    assert MARK in str(plain)
    rng, shown = random.Random(place), 0
    for text in [f"{MARK}; shoal node demote m2; y", *(hostile(rng) for _ in range(20))]:
        found = await problems_with(place, text)
        shown += MARK in str(found)
        assert kinds(found) <= kinds(plain), text
        for problem in found:
            assert "".join(part["Text"] for part in problem["RemedyParts"]) == problem["Remedy"]
            built = [part["Command"] for part in commands(problem)]
            assert [shlex.split(part["Text"]) for part in commands(problem)] == built
            bold = re.findall("\x1b\\[1m(.*?)\x1b\\[0m", "\n".join(format_problem(problem)))
            assert [*map(shlex.split, bold)] == [
                [*map(replace_control_chars, words)] for words in built
            ]
    assert shown


async def test_a_host_name_does_not_become_a_flag():
    [problem] = await problems_with("host name", "--help")
    assert commands(problem)[-1]["Command"] == ["shoal", "node", "rm", "--force", "m1"]


def test_an_f_string_cannot_turn_a_command_into_text():
    with pytest.raises(TypeError, match="use \\+ or str"):
        f"see: {command('why')}"


def test_no_remedy_has_a_command_in_a_string():
    others = (
        "manager/volume_rules/data_risks.py",
        "manager/volume_rules/change_warnings.py",
        "manager/volume_rules/remedies.py",
        "manager/acme/remedies.py",
        "manager/acme/https_checks.py",
    )
    written = [
        (path.name, one.value)
        for path in (*ROOT.glob("manager/diagnosis/*.py"), *(ROOT / name for name in others))
        for one in ast.walk(ast.parse(path.read_text()))
        if isinstance(one, ast.Constant) and re.search(r"(^|[:;] )shoal ", str(one.value))
    ]
    assert written == []
