"""Nodes learn from the spec whether a role for some stacks has chosen an image."""

import pytest
from msgspec.structs import replace

from common.model.access_control import AccessRole, Caller
from common.model.base import Annotations
from common.model.service import Service
from manager.queries.stacks import undeleted_objects
from node.api.server.caller_permissions import needs_pull_authorization
from tests.support import build
from tests.unit.node.api.access.backup_job import back_up_by
from tests.unit.node.api.access.conftest import service, stack
from tests.unit.node.api.access.spec_parts import JOB, image
from worker.images.store.index import ImageRecord


def is_marked(api, name="shop_web"):
    [found] = [one for one in undeleted_objects(api.store.view(), Service) if one.spec.name == name]
    return found.spec.task_template.container_spec.restricted_image


def scale_as_docker_does(spec):
    spec["TaskTemplate"]["ContainerSpec"].pop("RestrictedImage", None)
    spec["Mode"] = {"Replicated": {"Replicas": 3}}


async def test_the_mark_changes_only_with_the_image(api):
    for role, change, query, expected in [
        ("deploy", scale_as_docker_does, "", False),
        ("deploy", image("web:2"), "", True),
        ("deploy", scale_as_docker_does, "", True),
        ("admin", scale_as_docker_does, "", True),
        ("admin", image("web:3"), "", False),
        ("admin", len, "&rollback=previous", True),
        ("deploy", len, "&rollback=previous", False),
        ("deploy", image("web:2"), "", True),
    ]:
        status, text = await api.update(role, "shop_web", change, query)
        assert (status, is_marked(api)) == (200, expected), text


@pytest.mark.parametrize(
    ("name", "stacks", "expected"),
    [("web:1", ("shop",), False), ("web:2", ("shop",), True), ("web:2", ("*",), False)],
)
async def test_only_what_an_admin_gave_the_stack_is_unmarked(api, name, stacks, expected):
    await api.admin("POST", "/services/create", service("rival_x", "rival", Image="web:2"))
    assert (await api.deploy(service(Image=name), stacks=stacks))[0] == 201
    assert is_marked(api, "shop_new") == expected


async def test_deployments_and_their_rollbacks_keep_the_mark(api):
    async def post(role, what, body):
        status, text = await api.call(role, "POST", f"/shoal/stacks/shop/{what}", body)
        assert status < 300, text
        return is_marked(api)

    wanted = stack("shop")
    image("web:2")(wanted["Services"][0])
    assert await post("deploy", "deployments", {"Stack": wanted})
    assert await post("admin", "deployments", {"Stack": wanted})
    await api.admin("DELETE", "/services/shop_web")
    assert (await api.deploy(service(Image="web:2")))[0] == 201
    assert is_marked(api, "shop_new")
    assert not await post("deploy", "rollback", {"To": 1})


@pytest.mark.parametrize(
    ("users", "expected"), [(None, False), (("shop",), False), ((), True), (("rival",), True)]
)
async def test_a_build_asks_the_registry_for_a_private_base(api, monkeypatch, users, expected):
    record = ImageRecord(id="sha256:1", layers=(), users=users)
    monkeypatch.setattr(api.daemon.images, "get_record", lambda _: record)
    caller = Caller(name="ci", via="access", role=AccessRole.DEPLOY, stacks=("shop",))
    assert needs_pull_authorization(api.daemon, caller, "base:1") == expected


async def test_a_backup_job_proves_its_right_as_the_stack_of_its_template(api):
    assert (await api.deploy(service("shop_saver", Image="saver:1") | JOB))[0] == 201
    job = await back_up_by(api, "shop_saver")
    task = replace(build.task(job), service_annotations=Annotations(labels=job.spec.labels))
    assert task.spec.container_spec.restricted_image
    assert task.stack == "shop"
