"""Tests secrets of secret drivers, and how tasks get them."""

import asyncio
from pathlib import Path

import pytest

from common.docker.docker_plugins import PluginError
from common.errors import ShoalError, Unavailable
from common.model.secret import Driver, Secret, SecretSpec
from common.model.task import (
    ContainerSpec,
    FileTarget,
    SecretReference,
    Task,
    TaskSpec,
    TaskState,
)
from manager.dispatcher.assignments.driver_secrets import SecretRequest
from manager.dispatcher.assignments.secret_fetcher import SecretValue
from tests.support.simulation.agents_world import AgentsWorld

S = TaskState
KEY = SecretReference(secret_id="key", file=FileTarget(name="key"))
PLAIN = SecretReference(secret_id="plain", file=FileTarget(name="plain"))
SPEC = TaskSpec(container_spec=ContainerSpec(image="web:1", secrets=(KEY, PLAIN)))


class Vault:
    """A secret driver that returns a new value for each call: key 1, key 2 …"""

    def __init__(self, single: bool) -> None:
        self.single = single
        self.asked: list[str] = []  # ids of the tasks that requested the secret
        self.errors: list[ShoalError] = []  # errors that the next calls raise

    async def __call__(self, want: SecretRequest) -> SecretValue:
        self.asked.append(want.task.id)
        number = len(self.asked)
        await asyncio.sleep(0.1)
        if self.errors:
            raise self.errors.pop(0)
        return SecretValue(f"{want.secret.spec.name} {number}".encode(), self.single)


@pytest.fixture
def world(tmp_path: Path) -> AgentsWorld:
    return AgentsWorld(tmp_path, seed=5, nodes=2)


async def make_secrets(world: AgentsWorld, vault: Vault) -> None:
    world.ask_driver = vault
    await world.end_term()
    world.lead()
    kept = Secret(id="key", spec=SecretSpec(name="key", driver=Driver(name="vault")))
    plain = Secret(id="plain", spec=SecretSpec(name="plain", data=b"open"))
    await world.store.update(lambda tx: [tx.put(kept), tx.put(plain)])


async def tasks(world: AgentsWorld, count: int) -> list[str]:
    return [
        await world.create(world.machines[number % 2], service="web", spec=SPEC)
        for number in range(count)
    ]


def given(world: AgentsWorld, task_id: str) -> list[bytes]:
    (found,) = [m.engine.contents[task_id] for m in world.machines if task_id in m.engine.contents]
    return found


@pytest.mark.parametrize("single", [True, False])
async def test_a_secret_driver_can_demand_a_new_value_for_each_task(
    world: AgentsWorld, single: bool
) -> None:
    """Otherwise, tasks that wait for the secret at the same time get the same value.

    Values are not on any disk, and not in the store.
    """
    vault = Vault(single)
    async with world.running():
        await make_secrets(world, vault)
        ids = await tasks(world, 6)
        for id in ids:
            await world.until_state(id, S.RUNNING)
        values = {given(world, id)[0] for id in ids}
        assert all(given(world, id)[1] == b"open" for id in ids)
        assert len(values) == len(vault.asked) == (6 if single else len(vault.asked))
        assert single or len(vault.asked) < 6
        assert sorted(vault.asked) == ids or not single
        stored = world.store.view().get(Secret, "key")
        assert stored is not None
        assert stored.spec.data == b""
        assert all(value not in path.read_bytes() for value in values for path in files(world))


def files(world: AgentsWorld) -> list[Path]:
    return [path for path in world.directory.rglob("*") if path.is_file()]


async def test_a_secret_driver_that_does_not_answer_is_asked_again(world: AgentsWorld) -> None:
    """The task waits in the meantime. If the task fails, it shows the reason."""
    vault = Vault(single=True)
    vault.errors = [Unavailable("no answer")] * 2
    async with world.running():
        await make_secrets(world, vault)
        (patient,) = await tasks(world, 1)
        await world.until_state(patient, S.RUNNING)
        assert given(world, patient)[0] == b"key 3"
        vault.errors = [Unavailable("no answer")] * 99
        (late,) = await tasks(world, 1)
        task = await world.until_state(late, S.FAILED, timeout_s=70)
        assert task.status.err == "secret key: no answer"
        vault.errors = [PluginError("no such secret")]
        (refused,) = await tasks(world, 1)
        task = await world.until_state(refused, S.FAILED, timeout_s=5)
        assert task.status.err == "secret key: no such secret"


async def test_a_secret_driver_is_asked_only_when_a_task_starts(world: AgentsWorld) -> None:
    """After a reboot, the task starts again.

    A new leader or a new session of the agent causes no call.
    """
    vault = Vault(single=True)
    async with world.running():
        await make_secrets(world, vault)
        (id,) = await tasks(world, 1)
        await world.until_state(id, S.RUNNING)
        machine = world.machines[0]
        await world.end_term()
        world.lead()
        await world.until(lambda: machine.in_session)
        await machine.restart()
        await asyncio.sleep(20)
        assert vault.asked == [id]
        await machine.stop()
        machine.engine.reboot()
        machine.boot_id = "second"
        machine.start()
        await world.until(lambda: len(machine.engine.started) == 2)
        assert given(world, id)[0] == b"key 2"
        await world.until(lambda: _boot(world.task(id)) == "second")


def _boot(task: Task) -> str:
    return task.status.boot_id


@pytest.mark.parametrize("gone", ["plain", "key"])
async def test_after_a_reboot_a_task_whose_secret_was_removed_fails(
    world: AgentsWorld, gone: str
) -> None:
    """The service may already use another secret, so the old one could be deleted."""
    async with world.running():
        await make_secrets(world, Vault(single=True))
        ids = await tasks(world, 2)
        for id in ids:
            await world.until_state(id, S.RUNNING)
        await world.store.update(lambda tx: tx.delete(Secret, gone))
        for machine in world.machines:
            await machine.stop()
            machine.engine.reboot()
            machine.boot_id = "second"
            machine.start()
        for id in ids:
            task = await world.until_state(id, S.FAILED)
            assert task.status.err == f"secret {gone} was removed"
