"""Tests what managers do about project mounts: checks, gates, plans, and the paths of nodes."""

import asyncio
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from common.errors import Invalid
from common.model.mounts import Mount
from common.model.node import NodeState
from common.model.project_mounts import (
    ARCHIVES,
    LABEL,
    ProjectFile,
    ProjectMount,
    pack,
    to_label,
)
from common.model.secret import SecretSpec
from common.model.stack import StackSpec
from common.model.task import ContainerSpec, FileTarget, SecretReference
from common.protocol.local_volumes import VolumeReply
from manager.access.spec_allow_list import service_violations
from manager.volume_operations import host_path_query
from manager.volume_rules import missing_bind_sources
from tests.support import build

COPY = ProjectMount(kind="copy", target="/app.conf", source="./app.conf", secrets=("s_conf",))
FILE = SecretReference(
    secret_id="", secret_name="s_conf", file=FileTarget(name=f"{ARCHIVES}s_conf")
)


def service(entry=COPY, **changes):
    container = ContainerSpec(image="web:1", labels={LABEL: to_label([entry])}, secrets=(FILE,))
    return build.service(
        "s_web", task=build.task_spec(container_spec=replace(container, **changes))
    )


def stack(data=b"1", **changes):
    secret = SecretSpec(name="s_conf", data=pack([ProjectFile("", data)])[0])
    return StackSpec(name="s", services=(service(**changes).spec,), secrets=(secret,))


def node(name, release="0.5.0", **more):
    made = build.node(name, id=name, **more)
    engine = replace(made.description.engine, engine_version=release)
    return replace(made, description=replace(made.description, engine=engine))


async def test_a_plan_names_the_edited_path(world):
    await world.api.stacks.deploy(stack())
    parts = await world.api.stacks.deploy(stack(b"2", user="1"))
    assert parts[-1].changed == ("path ./app.conf", "User: none → 1")


@pytest.mark.parametrize(
    ("changes", "error"),
    [
        ({"secrets": ()}, "needs secret s_conf"),
        ({"labels": {LABEL: "{"}}, "deploy the stack again"),
        ({"mounts": (Mount(target="/app.conf/"),)}, "two mounts have the target"),
        ({"entry": replace(COPY, target="/a/..")}, "not an absolute path below"),
    ],
)
async def test_a_label_that_does_not_fit_is_refused(world, changes, error):
    with pytest.raises(Invalid, match=error):
        await world.api.stacks.deploy(stack(**changes))


@pytest.mark.parametrize("paths", [["../a"], ["/a"], ["a", "a/b"], ["", "a"], ["a/" * 40 + "a"]])
def test_an_archive_has_only_plain_paths(paths):
    with pytest.raises(Invalid):
        pack(ProjectFile(path, b"") for path in paths)


def test_the_role_deploy_may_send_files_but_creates_nothing_on_a_node():
    zone = Mount(type="bind", source="/etc/timezone", target="/zone", read_only=True)
    with_zone = service(ProjectMount(kind="host", target="/zone"), mounts=(zone,))
    assert [*service_violations(service().spec), *service_violations(with_zone.spec)] == []
    assert missing_bind_sources.expected_directories(build.task(with_zone)) == []


async def test_nodes_that_cannot_answer_are_named(monkeypatch):
    async def ask(node_id, request):
        if node_id == "d":
            await asyncio.Event().wait()
        return VolumeReply(request_id="", paths={"/srv": "empty", "/unasked": "file"})

    monkeypatch.setattr(host_path_query, "ANSWER_S", 0.01)
    nodes = node("a"), node("c", state=NodeState.DOWN), node("d")
    rows = await host_path_query.query_host_paths(
        SimpleNamespace(request=ask), nodes, ("/srv", "/opt")
    )
    assert [row.unknown or row.found for row in rows] == [
        {"/srv": "empty"},
        "absent",
        "silent",
    ]
