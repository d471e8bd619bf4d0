"""Tests the secrets and configs on a node."""

import asyncio

import pytest
from msgspec.structs import replace

from common.errors import Conflict, Invalid
from common.model.base import Annotations
from common.model.node import NodeDescription
from common.model.secret import Config, ConfigSpec, Driver, Secret, SecretSpec
from common.model.task import (
    ConfigReference,
    ContainerSpec,
    FileTarget,
    SecretReference,
    Task,
    TaskState,
)
from common.protocol.dispatcher import Assign
from manager.dispatcher.assignments.assignments import Assignments
from manager.routes.route_table import RouteTable
from tests.support import build
from tests.support.simulation.assignments import load
from worker.agent.task_secrets import TaskSecrets, secret_and_config_files

NODE = NodeDescription(hostname="m1")
GOLANG = Driver(name="golang")


def secret(id: str, data: bytes = b"sesame", templating: Driver | None = None) -> Secret:
    return Secret(id=id, spec=SecretSpec(name=id, data=data, templating=templating))


def config(id: str, data: bytes, templating: Driver | None = GOLANG) -> Config:
    return Config(id=id, spec=ConfigSpec(name=id, data=data, templating=templating))


def task(
    secrets: tuple[str, ...] = (), configs: tuple[str, ...] = (), id: str = "t1", slot: int = 3
) -> Task:
    container = ContainerSpec(
        image="web:1",
        env=("COLOUR=blue", "WHERE={{.Node.Hostname}}"),
        secrets=tuple(
            SecretReference(secret_id=name, file=FileTarget(name=name)) for name in secrets
        ),
        configs=tuple(
            ConfigReference(config_id=name, file=FileTarget(name=f"/etc/{name}"))
            for name in configs
        ),
    )
    service = build.service("web", container_spec=container)
    return build.task(service, id=id, slot=slot, node="n1", state=TaskState.ASSIGNED)


def test_secrets_go_to_run_secrets_and_configs_to_their_own_path() -> None:
    paths = [file.path for file in secret_and_config_files(task(("key",), ("app.conf",)))]
    assert paths == ["/run/secrets/key", "/etc/app.conf"]


async def test_a_task_waits_until_all_its_secrets_arrived() -> None:
    files, consumer = TaskSecrets(), task(("key", "lock"))
    async with asyncio.TaskGroup() as group:
        waiting = group.create_task(files.wait_ready(consumer))
        files.apply_assignment(Assign(sequence=1, secrets=(secret("key"),)), [consumer])
        await asyncio.sleep(0)
        assert not waiting.done()
        files.apply_assignment(Assign(sequence=2, secrets=(secret("lock", b"bolt"),)), [consumer])
    assert await files.file_contents(consumer, NODE) == [b"sesame", b"bolt"]


async def test_a_task_fails_if_its_manager_does_not_send_a_secret_in_time() -> None:
    """The time limit starts with the first message from a manager. Until then, the task waits."""
    files, consumer = TaskSecrets(), task(("key",))
    waiting = asyncio.get_running_loop().create_task(files.wait_ready(consumer))
    await asyncio.sleep(24 * 3600)
    assert not waiting.done()
    files.apply_assignment(Assign(sequence=1), [consumer])
    with pytest.raises(Conflict, match="no manager sent the file /run/secrets/key within"):
        await waiting


async def test_a_secret_is_forgotten_when_no_task_uses_it() -> None:
    files = TaskSecrets()
    files.apply_assignment(Assign(sequence=1, secrets=(secret("key"),)), [task(("key",))])
    files.apply_assignment(Assign(sequence=2), [])
    with pytest.raises(KeyError):
        await files.file_contents(task(("key",)), NODE)


@pytest.mark.parametrize("key", [b"sesame", b"\xff\x00"])
async def test_config_templates_are_filled_in(key: bytes) -> None:
    data = b'{{.Service.Name}}.{{.Task.Slot}} {{env "COLOUR"}} {{env "WHERE"}} {{secret "key"}}'
    files, consumer = TaskSecrets(), task(("key",), ("app",))
    files.apply_assignment(
        Assign(sequence=1, secrets=(secret("key", key),), configs=(config("app", data),)),
        [consumer],
    )
    assert (await files.file_contents(consumer, NODE))[1] == b"web.3 blue m1 " + key


@pytest.mark.parametrize(
    "data", [b'{{config "NOPE"}}', b'{{secret "NOPE"}}', b"\xff{{.Task.Slot}}"]
)
async def test_an_invalid_config_template_is_refused(data: bytes) -> None:
    files, consumer = TaskSecrets(), task(configs=("app",))
    files.apply_assignment(Assign(sequence=1, configs=(config("app", data),)), [consumer])
    with pytest.raises(Invalid):
        await files.file_contents(consumer, NODE)


async def test_a_config_without_templating_is_not_changed() -> None:
    files, consumer = TaskSecrets(), task(configs=("app",))
    plain = config("app", b'{{env "NOPE"}}\xff', templating=None)
    files.apply_assignment(Assign(sequence=1, configs=(plain,)), [consumer])
    assert await files.file_contents(consumer, NODE) == [plain.spec.data]


def test_nodes_get_only_the_secrets_of_their_tasks() -> None:
    """If a secret does not exist, the other secrets are still sent."""
    assignments = Assignments(RouteTable)
    mine = task(("key",))
    load(
        assignments,
        [build.node("n1"), build.node("n2")],
        [],
        [],
        [mine],
        [secret("key"), secret("other")],
    )
    assignments.flush()
    assert [found.id for found in assignments.subscribe_node("n1").secrets] == ["key"]
    assert not assignments.subscribe_node("n2").secrets
    assignments.observe(task(("other",), id="t2", slot=4), removed=False)
    assignments.observe(task(("missing",), id="t4", slot=5), removed=False)
    assignments.observe(build.task(build.service("bare"), id="t3", node="n1"), removed=False)
    assert [found.id for found in assignments.flush().increments["n1"].secrets] == ["other"]


async def test_a_secret_that_arrives_at_the_last_moment_can_be_used(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    files, consumer = TaskSecrets(), task(("key",))
    files.apply_assignment(Assign(sequence=1), [consumer])
    answers = iter([secret_and_config_files(consumer), secret_and_config_files(consumer), []])
    monkeypatch.setattr(files, "_lacking", lambda _: next(answers))
    await files.wait_ready(consumer)


async def test_a_one_off_command_gets_the_name_of_its_service_in_templates() -> None:
    job = Annotations(name="web-run-k3x9a1", labels={"shoal.run.of": "web"})
    files, run = TaskSecrets(), replace(task(configs=("app",)), service_annotations=job)
    files.apply_assignment(
        Assign(sequence=1, configs=(config("app", b"db={{.Service.Name}}"),)), [run]
    )
    assert await files.file_contents(run, NODE) == [b"db=web"]
