"""Runs need the role `deploy`, and have no more rights than a service of the caller's own."""

import asyncio
import json

import pytest

from common.asyncio_tasks import cancel_and_wait
from common.model.service import Service
from common.model.stack_run import is_one_off_run
from tests.support import build
from tests.unit.node.api.access.conftest import PASSWORD, service, stack

RUN = {"Service": "tool", "Cmd": ["psql", PASSWORD]}


@pytest.fixture(autouse=True)
async def leader(api):
    """Add a node, follow runs, and give each of them a task there."""
    await api.store.update(lambda tx: tx.put(build.node("new")))

    async def place():
        async for event in api.store.events(frozenset({Service})):
            if event.action == "create" and is_one_off_run(event.object):
                task = build.task(event.object, node="new")
                await api.store.update(lambda tx, task=task: tx.put(task))

    loop = asyncio.get_running_loop()
    loops = loop.create_task(place()), loop.create_task(api.daemon.manager.dispatcher.runs.run())
    yield
    await cancel_and_wait(*loops)


def runs(api):
    return [
        one
        for one in api.store.view().find(Service)
        if is_one_off_run(one) and not one.pending_delete
    ]


@pytest.mark.parametrize(
    ("role", "name", "settings", "status", "words"),
    [
        ("view", "shop", {}, 403, "deploy"),
        ("deploy", "rival", {}, 404, "not found"),
        ("deploy", "shop", {"CapabilityAdd": ["CAP_SYS_ADMIN"]}, 403, "CapabilityAdd"),
        ("deploy", "shop", {"labels": {"shoal.api": "admin"}}, 403, "the role admin"),
        ("deploy", "shop", {"task": {"Networks": [{"Target": "rival_net"}]}}, 404, "not found"),
    ],
)
async def test_refused_runs(api, role, name, settings, status, words):
    await api.admin("POST", "/services/create", service(f"{name}_tool", name, **settings))
    found, text = await api.call(role, "POST", f"/shoal/stacks/{name}/run", RUN)
    assert (found, words in text, runs(api)) == (status, True, []), text


async def test_a_run_of_the_role_deploy_is_recorded_and_outlives_a_deployment(api):
    await api.admin("POST", "/services/create", service("shop_tool"))
    status, text = await api.call("deploy", "POST", "/shoal/stacks/shop/run", RUN)
    assert status == 201, text
    [job] = runs(api)
    assert (await api.call("deploy", "GET", f"/shoal/exec/{json.loads(text)['Id']}/json"))[0] == 200
    changed = stack("shop")
    changed["Services"].append(service("shop_tool", Env=["NEW=1"]))
    status, text = await api.call("deploy", "POST", "/shoal/stacks/shop", changed)
    assert (status, job.spec.name in text) == (200, False), text
    assert [one.id for one in runs(api)] == [job.id]
    records = json.dumps(await api.admin("GET", "/shoal/audit"))
    assert (job.spec.name in records, PASSWORD in records) == (True, False)
    status, text = await api.call("deploy", "DELETE", "/shoal/stacks/shop")
    assert (status, runs(api)) == (200, []), text
