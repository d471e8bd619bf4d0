"""A stack's role sees and starts the job of shoal.backup.by, but gets none of its rights."""

import json

import pytest

from common.model.service import Service
from common.model.task import TaskState
from tests.support import build
from tests.unit.node.api.access.backup_job import JOB, back_up_by
from tests.unit.node.api.access.conftest import encoded, service, stack


@pytest.fixture(autouse=True)
async def _templates(api):
    """Give both stacks a template with a right that only an admin can grant."""
    for name in ("shop", "rival"):
        file = {"Name": "key", "UID": "0", "GID": "0", "Mode": 256}
        secret = await api.admin("GET", f"/secrets/{name}_key")
        template = service(
            f"{name}_saver",
            name,
            Env=[f"TOKEN=token-of-{name}"],
            Mounts=[{"Type": "bind", "Source": "/mnt", "Target": "/mnt"}],
            Secrets=[{"SecretID": secret["ID"], "SecretName": f"{name}_key", "File": file}],
        )
        await api.admin("POST", "/services/create", template | {"Mode": {"ReplicatedJob": {}}})


def force(spec):
    spec["TaskTemplate"]["ForceUpdate"] = spec["TaskTemplate"].get("ForceUpdate", 0) + 1


async def test_the_role_sees_a_failed_backup_and_starts_another(api):
    job = await back_up_by(api, "shop_saver")
    assert (await api.update("view", JOB, force))[0] == 403
    assert (await api.update("deploy", JOB, force))[0] == 200
    job = api.store.view().get(Service, job.id)
    task = build.task(job, id="failed", node="node-web", state=TaskState.FAILED)
    await api.store.update(lambda tx: tx.put(task))
    for path in (f"/services/{JOB}", "/tasks/failed", f"/shoal/problems?service={JOB}"):
        assert (await api.call("view", "GET", path))[0] == 200
        assert (await api.call("view", "GET", path, stacks=("rival",)))[0] == 404


async def test_the_role_gets_nothing_else_from_the_job(api):
    job = await back_up_by(api, "shop_saver")
    for change in (
        lambda spec: spec["TaskTemplate"]["ContainerSpec"].update(Command=["sh"]),
        lambda spec: spec["Labels"].update({"shoal.backup.of": "rival_web"}),
        lambda spec: spec["Labels"].pop("shoal.backup.of"),
    ):
        assert (await api.update("deploy", JOB, change))[0] == 403
    assert (await api.call("deploy", "DELETE", f"/services/{JOB}"))[0] == 403
    task = build.task(job, id="running", node="node-web", state=TaskState.RUNNING)
    await api.store.update(lambda tx: tx.put(task))
    status, text = await api.call("deploy", "POST", f"/services/{JOB}/exec", {"Cmd": ["sh"]})
    assert (status, "exec in service" in text) == (403, True)
    borrowed = {"shoal.backup": "0 3 * * *", "shoal.backup.by": JOB}
    assert (await api.deploy(service(labels=borrowed)))[0] == 404


async def test_the_settings_of_a_foreign_template_stay_hidden(api):
    await back_up_by(api, "rival_saver")
    for stacks in (("shop",), ("rival",)):
        assert (await api.call("view", "GET", f"/services/{JOB}", stacks=stacks))[0] == 404
    await back_up_by(api, "shop_saver")
    for path in (f"/services/{JOB}", f"/services/{JOB}/history"):
        status, text = await api.call("view", "GET", path)
        assert (status, "token-of-shop" in text, "token-of-rival" in text) == (200, True, False)


async def test_deployments_do_not_count_or_prune_the_job(api):
    job = await back_up_by(api, "shop_saver")
    [listed] = json.loads((await api.call("deploy", "GET", "/shoal/stacks"))[1])
    assert listed["Services"] == 2
    wanted = stack("shop")
    names = ("shop_web", "shop_saver")
    wanted["Services"] = [(await api.admin("GET", f"/services/{one}"))["Spec"] for one in names]
    body = {"Stack": wanted, "Prune": True}
    await api.admin("POST", "/shoal/stacks/shop/deployments", body)
    assert api.store.view().get(Service, job.id) == job
    status, text = await api.call("deploy", "DELETE", "/shoal/stacks/shop")
    assert status == 200, text
    assert api.store.view().get(Service, job.id).pending_delete


async def test_the_role_can_renew_a_secret_that_the_job_uses(api):
    await api.update(
        "admin", "shop_saver", lambda spec: spec["TaskTemplate"]["ContainerSpec"].pop("Mounts")
    )
    await back_up_by(api, "shop_saver")
    body = {"Data": encoded("new")}
    status, text = await api.call("deploy", "POST", "/secrets/shop_key/versions", body)
    assert status < 300, text
