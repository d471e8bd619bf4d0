"""Runs the advised commands that neither `make advice-finder` nor another test comes to."""

import pytest
from msgspec.structs import replace

from common.model.service import Service
from tests.support.cluster.registry import Program
from tests.unit.manager.diagnosis.cluster import COMPLETES
from tests.unit.manager.diagnosis.situations import (
    CRASH,
    HEALTH_CHECK,
    WEB,
    cause,
    cluster,
    cured,
    image,
    runs,
    ways,
    workers,
)

__all__ = ["cluster"]

pytestmark = pytest.mark.slow

ROUTED = f"{WEB} --label shoal.route=shop.example.com:80"
ONLY_ONE_FITS = "--constraint node.hostname==m1 --reserve-cpu 3"


async def label_of_an_earlier_release(cluster):
    [web] = cluster.store.view().find(Service, name="web")
    labels = web.spec.labels | {"shoal.publish.at": "127.0.0.1"}
    await cluster.put(replace(web, spec=replace(web.spec, labels=labels)))


async def image_is_unhealthy(cluster):
    cluster.registry.push("web:1", Program(is_healthy=False), Healthcheck=HEALTH_CHECK)


# A part of the command -> the steps after which `why web` advises it
SITUATIONS = {
    "--restart-condition any": [
        runs(COMPLETES),
        f"{WEB} -p 80:80 --restart-condition on-failure web:1",
        cured,
    ],
    "--rollback-order stop-first": [
        f"{WEB} {ONLY_ONE_FITS} --rollback-order start-first web:1",
        "service update --image web:2 web",
        "service rollback web",
    ],
    "--no-healthcheck": [
        image_is_unhealthy,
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
    steps = [runs(CRASH, image("app")), "service create --name app app:1"]
    await cause(cluster, [workers, *steps, f"{WEB} {data} web:1"])
    await cluster.power("m3", on=False)
    assert [problem["Name"] for problem in await cluster.problems()] == ["m3", "web", "app"]
