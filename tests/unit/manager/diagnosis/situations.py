"""Causes problems in a simulated cluster, and reads their remedies."""

import asyncio

import pytest

from tests.support.cluster.registry import Program
from tests.unit.manager.diagnosis.cluster import Cluster

WEB = "service create --name web"
# These commands only show something.
SHOWING = ("why ", "service logs ", "service ps ", "volume homes", "top")
MOVING = "volume move "  # is run in tests/integration/monitoring/test_remedies.py


@pytest.fixture
async def cluster():
    async with Cluster() as cluster:
        yield cluster


def _kill_for_memory(process):
    asyncio.get_running_loop().call_soon(lambda: process.exit(137, oom=True))


CRASH = Program(exits_after_s=0, exit_code=1)
OUT_OF_MEMORY = Program(on_start=_kill_for_memory)
HEALTH_CHECK = {"Test": ["CMD", "check"], "Interval": 10**9}


def runs(program, when=lambda task: True):
    """Return a step after which the new tasks for which `when` is true run `program`."""

    async def step(cluster):
        cluster.program = lambda task: program if when(task) else None

    return step


async def cured(cluster):
    cluster.program = lambda task: None


async def workers(cluster):
    await cluster.add_workers("m2", "m3")


def down(name):
    return lambda cluster: cluster.power(name, on=False)


def image(name):
    return lambda task: task.spec.container_spec.image.startswith(name)


async def cause(cluster, steps):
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
