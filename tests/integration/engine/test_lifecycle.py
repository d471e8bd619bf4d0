"""Tests containers from their creation to their removal, on the real kernel."""

import asyncio
import os
import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from common.errors import Conflict, Invalid, NotFound, ShoalError, Unavailable
from common.model.container import ContainerCreate, HostConfig, RestartPolicy, Ulimit
from tests.integration.engine.runtime_checks import check_oom_report, output, run, sh
from tests.support.fakes.fake_node import RUNTIME, EngineNode, engine_node, own_words
from worker.engine.engine import Engine
from worker.engine.freezer import Freezer
from worker.engine.logs.container_logs import LogQuery
from worker.engine.model.container import ContainerRecord

pytestmark = pytest.mark.root


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[EngineNode]:
    async with engine_node(tmp_path) as node:
        yield node


@pytest.fixture
def engine(node: EngineNode) -> Engine:
    return node.engine


async def test_an_ended_container_has_its_exit_code_and_output(engine: Engine) -> None:
    code, text = await run(engine, "echo one; echo two >&2; exit 7")
    assert (code, text) == (7, "one\ntwo\n")


async def test_start_stop_and_remove_change_the_state_of_a_container(engine: Engine) -> None:
    container_id = await engine.create(sh("sleep 100"), "sleeper")
    container = engine.find("sleeper")
    assert (container.id, container.state, container.pid) == (container_id, "created", 0)
    await engine.start("sleeper")
    assert container.state == "running"
    os.kill(container.pid, 0)
    await engine.stop(container_id[:8], timeout_s=0)
    assert (container.state, container.exit_code) == ("exited", 137)
    await engine.start(container_id)
    await engine.remove(container_id, force=True)
    with pytest.raises(NotFound):
        engine.find(container_id)
    assert container.removed


async def test_stop_sends_the_stop_signal_of_the_container(engine: Engine) -> None:
    container_id = await engine.create(
        sh("trap 'exit 5' USR1; echo up; while :; do sleep 0.05; done", stop_signal="SIGUSR1")
    )
    await engine.start(container_id)
    async for line in engine.streams.logs(container_id, LogQuery(follow=True)):
        assert line.data == b"up\n"
        break
    await engine.stop(container_id, timeout_s=10)
    assert engine.find(container_id).exit_code == 5


@pytest.mark.parametrize(
    ("command", "code"), [("nosuch", 127), ("/etc/passwd", 126), ("/tmp", 126)]
)
async def test_a_command_that_cannot_be_executed_sets_the_exit_code(
    engine: Engine, command: str, code: int
) -> None:
    container_id = await engine.create(ContainerCreate(image="busybox", cmd=(command,)))
    with pytest.raises(Invalid, match="exec"):
        await engine.start(container_id)
    assert engine.find(container_id).exit_code == code
    assert engine.find(container_id).state == "created"


@pytest.mark.parametrize(
    ("host", "text"),
    [
        ({"binds": ("{}:/etc/passwd",)}, "{} at /etc/passwd: cannot mount a directory onto"),
        ({"binds": ("{}/file:/etc",)}, "{}/file at /etc: cannot mount a file onto"),
        ({"ulimits": (Ulimit(name="nofile", soft=1, hard=1 << 40),)}, "RLIMIT_NOFILE = 1:109951"),
    ],
    ids=["folder on file", "file on folder", "more than the kernel allows"],
)
async def test_a_failed_start_names_the_refused_mount_or_limit(
    engine: Engine, tmp_path: Path, host: dict[str, Any], text: str
) -> None:
    (tmp_path / "file").touch()
    if "binds" in host:
        host = {"binds": tuple(bind.format(tmp_path) for bind in host["binds"])}
    ref = await engine.create(sh("true", host_config=HostConfig(**host)))
    with pytest.raises(
        ShoalError, match=own_words(re.escape(text.format(tmp_path)), "mount|rlimit")
    ):
        await engine.start(ref)


async def test_a_failed_start_leaves_nothing_and_can_be_repeated(node: EngineNode) -> None:
    container_id = await node.engine.create(ContainerCreate(image="busybox", cmd=("nosuch",)))
    for _ in range(3):
        with pytest.raises(Invalid):
            await node.engine.start(container_id)
    assert node.networks.sandboxes() == {}


async def test_names_are_unique_and_freed(engine: Engine) -> None:
    first = await engine.create(sh("true"), "web")
    with pytest.raises(Conflict, match="already in use"):
        await engine.create(sh("true"), "web")
    await engine.rename(first, "db")
    second = await engine.create(sh("true"), "/web")
    assert engine.find("web").id == second
    await engine.remove("db")
    await engine.rename("web", "db")


async def test_a_process_killed_for_its_memory_is_reported(engine: Engine) -> None:
    await check_oom_report(engine)


async def test_a_container_with_auto_remove_is_removed_when_it_ends(engine: Engine) -> None:
    container_id = await engine.create(sh("exit 4", host_config=HostConfig(auto_remove=True)))
    waiting = asyncio.get_running_loop().create_task(engine.wait(container_id, "removed"))
    await asyncio.sleep(0)
    await engine.start(container_id)
    async with asyncio.timeout(10):
        assert await waiting == 4
    assert engine.list(all=True) == []


async def test_auto_remove_also_removes_a_container_that_cannot_start(engine: Engine) -> None:
    """`docker run` waits for the removal."""
    ended = await engine.create(sh("true"))
    host = HostConfig(auto_remove=True, ipc_mode=f"container:{ended}")
    container_id = await engine.create(sh("true", host_config=host))
    waiting = asyncio.get_running_loop().create_task(engine.wait(container_id, "removed"))
    await asyncio.sleep(0)
    with pytest.raises(Conflict, match="does not run"):
        await engine.start(container_id)
    async with asyncio.timeout(10):
        await waiting


async def test_a_container_is_restarted_up_to_its_maximum_retry_count(engine: Engine) -> None:
    rule = RestartPolicy(name="on-failure", maximum_retry_count=2)
    container_id = await engine.create(sh("exit 3", host_config=HostConfig(restart_policy=rule)))
    await engine.start(container_id)
    async with asyncio.timeout(20):
        container = await engine.wait_for(container_id, lambda c: c.state == "exited")
    assert container.current.restart_count == 2


async def test_stop_ends_a_restart_loop(engine: Engine) -> None:
    rule = RestartPolicy(name="always")
    container_id = await engine.create(sh("exit 3", host_config=HostConfig(restart_policy=rule)))
    await engine.start(container_id)
    async with asyncio.timeout(20):
        await engine.wait_for(container_id, lambda c: c.current.restart_count >= 1)
        await engine.stop(container_id)
    assert engine.find(container_id).state == "exited"


async def test_a_paused_container_writes_no_output(engine: Engine) -> None:
    container_id = await engine.create(sh("while :; do echo x; sleep 0.01; done"))
    await engine.start(container_id)
    await engine.pause(container_id)
    for _ in range(2):  # after two answers, the shim has read all output from before the pause
        await engine._shim.request("hello")
    before = len(await output(engine, container_id))
    with pytest.raises(Conflict):
        await engine.start(container_id)
    assert len(await output(engine, container_id)) == before
    await engine.unpause(container_id)
    await engine.pause(container_id)
    await engine.kill(container_id)
    assert engine.find(container_id).exit_code == 137


async def test_a_container_that_ends_during_a_pause_can_start_again(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the container counted as paused, nothing could start it again."""
    container_id = await engine.create(sh("sleep 100"))
    await engine.start(container_id)

    async def ends_first(*_: object) -> None:
        await engine.kill(container_id)
        await engine.wait_for(container_id, lambda c: c.state == "exited")

    monkeypatch.setattr(Freezer, "_freeze", ends_first)
    with pytest.raises(Conflict):
        await engine.pause(container_id)
    monkeypatch.undo()
    await engine.start(container_id)
    await engine.kill(container_id)


async def test_simultaneous_starts_start_a_container_only_once(engine: Engine) -> None:
    container_id = await engine.create(sh("sleep 100"))
    await asyncio.gather(*(engine.start(container_id) for _ in range(5)))
    await engine.kill(container_id)
    seen = []
    async for event in engine.events.subscribe(since_ns=1):
        seen.append(event["Action"])
        if event["Action"] == "die":
            break
    assert seen == ["create", "start", "kill", "die"]


async def test_inspect_list_top_and_stats_describe_a_container(engine: Engine) -> None:
    container_id = await engine.create(sh("sleep 100", labels={"a": "b"}), "web")
    await engine.start(container_id)
    shown = engine.inspect("web")
    assert shown["Name"] == "/web"
    assert shown["State"]["Running"] is True
    assert shown["State"]["Pid"] == engine.find("web").pid
    assert shown["Path"] == "sh"
    assert shown["Args"] == ["-c", "sleep 100"]
    assert "FROM_IMAGE=1" in shown["Config"]["Env"]
    row = engine.summary(engine.find("web"))
    assert (row["Names"], row["State"], row["Labels"]) == (["/web"], "running", {"a": "b"})
    assert (await engine.statistics.top("web"))["Processes"]
    assert (await engine.statistics.stats("web"))["memory_stats"]["usage"] > 0


async def test_removed_containers_leave_no_files_or_sandboxes(node: EngineNode) -> None:
    for _ in range(3):
        await run(node.engine, "true")
    for container in node.engine.list(all=True):
        await node.engine.remove(container.id)
    assert os.listdir(node.config.state_dir / "containers") == []
    assert node.networks.sandboxes() == {}


async def test_containers_may_open_fewer_files_than_the_shim_holds(tmp_path: Path) -> None:
    """A container's limit of open files can be lower than the number that the shim has open.

    The shim has many files open for the input and output of its containers.
    """
    node = EngineNode(tmp_path)
    limit = 64 if RUNTIME == "crun" else 16  # crun sets the limit before it opens the mounts
    node.config = msgspec.structs.replace(node.config, container_open_files=limit)
    await node.restart(orderly=False)
    try:
        assert await run(node.engine, "ulimit -Sn") == (0, f"{limit}\n")
    finally:
        await node.close()


async def test_image_and_volumes_are_in_use_while_a_container_is_created(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, a prune at this moment would remove them."""
    seen: list[tuple[list[str], list[str]]] = []
    create = engine._disk.create

    def users(record: ContainerRecord) -> tuple[list[str], list[str]]:
        return engine.references.image_users(record.image_id), engine.volumes.container_ids(
            record.mounts[0].name
        )

    def slow(record: ContainerRecord, lower: tuple[Path, ...]) -> None:
        seen.append(users(record))
        create(record, lower)

    monkeypatch.setattr(engine._disk, "create", slow)
    container_id = await engine.create(sh("true", volumes={"/anon": {}}))
    record = engine.find(container_id).record
    assert seen == [users(record)] == [([container_id], [container_id])]
    await engine.remove(container_id, volumes=True)
    assert users(record) == ([], [])


async def test_a_starting_container_can_be_removed_by_force(engine: Engine) -> None:
    """A cancelled build does this."""
    container_id = await engine.create(sh("sleep 100"))
    starting = asyncio.get_running_loop().create_task(engine.start(container_id))
    while not engine.find(container_id).lock.locked():  # noqa: ASYNC110  it tells nobody
        await asyncio.sleep(0)
    await engine.remove(container_id, force=True)
    await asyncio.gather(starting, return_exceptions=True)
    with pytest.raises(NotFound):
        engine.find(container_id)


async def test_a_start_that_the_shim_answers_too_late_is_undone(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise, nobody could start, stop or remove the container any more."""
    container_id = await engine.create(sh("sleep 100"))
    ask = engine._shim.request

    async def late(op: str, *arguments: Any, **fields: Any) -> dict[str, Any]:
        answer = await ask(op, *arguments, **fields)
        if op == "start":
            raise Unavailable("the container shim did not answer start in 30 s")
        return answer

    with monkeypatch.context() as patch:
        patch.setattr(engine._shim, "request", late)
        with pytest.raises(Unavailable):
            await engine.start(container_id)
        async with asyncio.timeout(10):
            await engine.find(container_id).wait_until(lambda container: container.exits == 1)
    await engine.start(container_id)
    assert engine.find(container_id).has_process
