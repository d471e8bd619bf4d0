"""Runs the advised commands that neither `make advice-finder` nor another test comes to."""

import pytest
from msgspec.structs import replace

from common.model.service import Service
from common.model.task import TaskState
from tests.unit.manager.diagnosis.situations import CURED, WEB, cause, cluster, fails, image, ways

__all__ = ["cluster"]

pytestmark = pytest.mark.real_time  # the command line runs in a thread, and uses a socket

ROUTED = f"{WEB} --label shoal.route=shop.example.com:80"
ONLY_ONE_FITS = "--constraint node.hostname==m1 --reserve-cpu 3"


async def label_of_an_earlier_release(cluster):
    [web] = cluster.store.view().find(Service, name="web")
    labels = web.spec.labels | {"shoal.publish.at": "127.0.0.1"}
    await cluster.put(replace(web, spec=replace(web.spec, labels=labels)))


# A part of the command -> the steps after which `why web` advises it
SITUATIONS = {
    "--restart-condition any": [
        fails("", image("web"), TaskState.COMPLETE),
        f"{WEB} -p 80:80 --restart-condition on-failure web:1",
        CURED,
    ],
    "--rollback-order stop-first": [
        f"{WEB} {ONLY_ONE_FITS} --rollback-order start-first web:1",
        "service update --image web:2 web",
        "service rollback web",
    ],
    "--no-healthcheck": [
        fails(
            "task: unhealthy container", lambda task: task.spec.container_spec.healthcheck is None
        ),
        f"{WEB} web:1",
    ],
    "certificate disable": [f"{ROUTED} web:1"],
    "--label-rm": [f"{ROUTED} web:1", label_of_an_earlier_release],
}


@pytest.mark.parametrize("part", SITUATIONS)
async def test_the_command_ends_its_problem(cluster, part):
    await cause(cluster, SITUATIONS[part])
    problems = await cluster.problems("web")
    [(problem, way)] = [(one, way) for one in problems for way in ways(one) if part in way[-1]]
    await cluster.run(*way)
    assert problem["Text"] not in [one["Text"] for one in await cluster.problems("web")]


async def test_a_port_that_is_not_needed_is_removed(cluster):
    await cluster.run(f"{WEB} -p 8080:80 web:1", "service update --publish-rm 80 web")
    [web] = cluster.store.view().find(Service, name="web")
    assert not web.endpoint.ports


async def test_an_absent_volume_comes_before_what_no_update_can_end_without_it(cluster):
    data = "--constraint node.hostname==m3 --mount type=volume,source=data,target=/data"
    steps = [fails("task: non-zero exit (1)", image("app")), "service create --name app app:1"]
    await cause(cluster, [*steps, f"{WEB} {data} web:1"])
    await cluster.power("m3", on=False)
    assert [problem["Name"] for problem in await cluster.problems()] == ["m3", "web", "app"]
