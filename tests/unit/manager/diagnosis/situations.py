"""Causes problems in a simulated cluster, and reads their remedies."""

import pytest
from aiohttp.test_utils import TestServer

from common.model.task import TaskState, TaskStatus
from node.api.app import make_app
from tests.support.api_daemon import api_daemon
from tests.support.fakes.memory_proposer import LoopClock
from tests.unit.manager.diagnosis.cluster import Cluster

WEB = "service create --name web"
# These commands only show something.
SHOWING = ("why ", "service logs ", "service ps ", "volume homes", "top")
MOVING = "volume move "  # needs real nodes: tests/integration/monitoring/test_remedies.py


@pytest.fixture
async def cluster(tmp_path, monkeypatch):
    async with api_daemon(tmp_path, monkeypatch) as daemon, TestServer(make_app(daemon)) as server:
        cluster = Cluster(daemon, f"tcp://127.0.0.1:{server.port}")
        monkeypatch.setattr(LoopClock, "now", lambda _: cluster.now)
        await cluster.begin()
        yield cluster


def fails(error, when=lambda task: True, state=TaskState.FAILED):
    """Return a step after which the tasks for which `when` is true end with `error`."""

    async def step(cluster):
        cluster.outcome = lambda task: TaskStatus(state=state, err=error) if when(task) else None
        await cluster.put()

    return step


def down(name):
    return lambda cluster: cluster.power(name, on=False)


def image(name):
    return lambda task: task.spec.container_spec.image.startswith(name)


CURED = fails("", lambda task: False)


async def cause(cluster, steps):
    await cluster.begin()
    for step in steps:
        await (cluster.run(step) if isinstance(step, str) else step(cluster))


def ways(problem):
    """Return the commands of each way out that changes something."""
    found = [[]]
    for part in problem["RemedyParts"]:
        if part.get("Separates"):
            found.append([])
        elif part.get("Command", [""])[0] == "shoal":
            found[-1].append(part["Text"].removeprefix("shoal "))
    changing = ([line for line in way if not line.startswith((*SHOWING, MOVING))] for way in found)
    return [way for way in changing if way]


def said(problem):
    return " | ".join((problem["Text"], *problem["Reasons"], problem["Remedy"]))
