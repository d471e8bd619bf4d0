"""Tests exec, attach and logs, with and without a terminal."""

import asyncio
import contextlib
import os
import signal
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import aiohttp
import pytest
from aiohttp import web

from common.errors import Conflict, Invalid, NotFound, NotSupported
from common.model.container import ContainerCreate, HostConfig, LogConfig, RestartPolicy
from node.api.containers.containers import ContainerRoutes
from node.api.server.daemon_interface import Backend
from node.api.server.route import CLIENT_API_VERSION
from tests.support.fakes.fake_node import EngineNode, engine_node
from tests.support.formation import until
from worker.engine.engine import Engine
from worker.engine.exec import ExecConfig
from worker.engine.logs.container_logs import LogQuery
from worker.engine.stdio import AttachedStdio, ExecStdio, NullStdio

pytestmark = pytest.mark.root


@pytest.fixture
async def node(tmp_path: Path) -> AsyncIterator[EngineNode]:
    async with engine_node(tmp_path) as node:
        yield node


@pytest.fixture
def engine(node: EngineNode) -> Engine:
    return node.engine


def body(script: str, **fields: object) -> ContainerCreate:
    return ContainerCreate(image="busybox", cmd=("sh", "-c", script), **fields)  # type: ignore[arg-type]


async def sleeper(engine: Engine, **fields: object) -> str:
    container_id = await engine.create(body("sleep 100", **fields))
    await engine.start(container_id)
    return container_id


async def read_all(stream: AttachedStdio | ExecStdio | NullStdio) -> dict[int, bytes]:
    """Return all output of each stream, up to its end."""
    found: dict[int, bytes] = {}
    async with asyncio.timeout(20):
        while (news := await stream.read()) is not None:
            found[news[0]] = found.get(news[0], b"") + news[1]
    await stream.close()
    return found


def command(*words: str, **fields: object) -> ExecConfig:
    return ExecConfig(cmd=words, attach_stdout=True, attach_stderr=True, **fields)  # type: ignore[arg-type]


async def run(engine: Engine, ref: str, config: ExecConfig) -> tuple[dict[int, bytes], int]:
    exec_id = engine.execs.create(engine.find(ref), config)
    stream = await engine.execs.start(exec_id)
    assert stream is not None
    found = await read_all(stream)
    async with asyncio.timeout(10):
        await engine.execs.find(exec_id).ended.wait()
    code = engine.execs.inspect(exec_id)["ExitCode"]
    assert isinstance(code, int)
    return found, code


async def test_exec_runs_inside_the_container(engine: Engine) -> None:
    ref = await sleeper(engine, hostname="inner", user="app", working_dir="/srv")
    found, code = await run(
        engine,
        ref,
        command("sh", "-c", "hostname; pwd; id -u; ps | grep -c sleep; echo e >&2; exit 9"),
    )
    lines = found[1].decode().split()
    assert lines[:3] == ["inner", "/srv", "1000"]
    assert found[2] == b"e\n"
    assert code == 9


async def test_exec_can_use_another_user_and_large_input(engine: Engine) -> None:
    ref = await sleeper(engine)
    config = command("sh", "-c", "id -u; id -G; cat", attach_stdin=True, user="app", env=("X=1",))
    exec_id = engine.execs.create(engine.find(ref), config)
    stream = await engine.execs.start(exec_id)
    assert isinstance(stream, ExecStdio)
    payload = b"x" * 300_000

    async def feed() -> None:
        await stream.write(payload)
        await stream.close_stdin()

    feeding = asyncio.get_running_loop().create_task(feed())
    found = await read_all(stream)
    await feeding
    assert found[1] == b"1000\n1000 2000\n" + payload


async def test_a_failed_exec_reports_the_reason_and_exit_code(engine: Engine) -> None:
    ref = await sleeper(engine)
    exec_id = engine.execs.create(engine.find(ref), command("nosuch"))
    with pytest.raises(Invalid, match="executable file not found"):
        await engine.execs.start(exec_id)
    assert engine.execs.inspect(exec_id)["ExitCode"] == 127
    for where, why in (
        ({"working_dir": "/nosuch"}, "working directory /nosuch: No such file"),
        ({"user": "nosuch"}, "unable to find user nosuch"),
    ):
        exec_id = engine.execs.create(engine.find(ref), command("true", **where))
        with pytest.raises(Invalid, match=why):
            await engine.execs.start(exec_id)
        assert engine.execs.inspect(exec_id)["ExitCode"] == 126


@pytest.mark.long_matrix
@pytest.mark.parametrize("left", ["sleep 100", "sleep 0.1; echo late; sleep 100", "yes >&2"])
async def test_an_exec_ends_although_its_background_process_still_runs(
    engine: Engine, left: str
) -> None:
    """For example, an exec may start a service in the background.

    The exec's own output is complete, even if it is read late.
    """
    ref = await sleeper(engine)
    script = f"head -c 50000 /dev/zero; ({left}) & exit 3"
    exec_id = engine.execs.create(engine.find(ref), command("sh", "-c", script))
    stream = await engine.execs.start(exec_id)
    assert isinstance(stream, ExecStdio)
    async with asyncio.timeout(10):
        await engine.execs.wait(exec_id)
    stream._until = 0.0  # the time limit for reading the rest of the output is over
    found = await read_all(stream)
    assert found[1][:50000] == bytes(50000)
    assert engine.execs.inspect(exec_id)["ExitCode"] == 3
    late, code = await run(engine, ref, command("sh", "-c", "(sleep 0.1; echo late; sleep 100) &"))
    assert (late, code) == ({1: b"late\n"}, 0)


async def test_exec_can_use_a_terminal(engine: Engine) -> None:
    ref = await sleeper(engine)
    config = command("sh", "-c", "tty; stty size; read x; echo got $x", tty=True, attach_stdin=True)
    exec_id = engine.execs.create(engine.find(ref), config)
    stream = await engine.execs.start(exec_id, tty=True)
    assert isinstance(stream, ExecStdio)
    engine.execs.resize(exec_id, 33, 77)
    await stream.write(b"hello\n")
    text = (await read_all(stream))[1].decode()
    assert "/dev/pts/" in text
    assert "got hello" in text


async def test_exec_needs_a_running_container(engine: Engine) -> None:
    ref = await engine.create(body("true"))
    with pytest.raises(Conflict, match="is not running"):
        engine.execs.create(engine.find(ref), command("true"))


async def test_execs_end_with_their_container(engine: Engine) -> None:
    ref = await sleeper(engine)
    exec_id = engine.execs.create(engine.find(ref), command("sleep", "100"))
    stream = await engine.execs.start(exec_id)
    assert stream is not None
    await engine.kill(ref)
    await read_all(stream)
    assert engine.execs.inspect(exec_id)["Running"] is False


async def test_execs_that_never_run_are_forgotten(engine: Engine) -> None:
    ref = await sleeper(engine)
    with pytest.raises(Invalid):
        await run(engine, ref, command("/no/such/program"))
    waiting = engine.execs.create(engine.find(ref), command("true"))
    assert engine.inspect(ref)["ExecIDs"] == [waiting]
    await engine.stop(ref, timeout_s=0)
    with pytest.raises(NotFound):
        engine.execs.inspect(waiting)
    assert engine.inspect(ref)["ExecIDs"] is None


@pytest.mark.parametrize("tty", [False, True], ids=["pipe", "terminal"])
async def test_input_that_comes_before_the_start_is_kept(engine: Engine, tty: bool) -> None:
    """`echo early | docker run -i` sends all input, and its end, before the container starts."""
    script = "read line; echo got $line; cat"
    ref = await engine.create(body(script, open_stdin=True, stdin_once=True, tty=tty))
    stream = await engine.streams.attach(ref, stdin=True)
    await stream.write(b"early\nlater\n" + b"\x04" * tty)
    await stream.close_stdin()
    await asyncio.sleep(0.05)  # if the shim read the input at once, it would be visible now
    await engine.start(ref)
    async with asyncio.timeout(10):
        found = await read_all(stream)
    assert found[1].endswith((b"got early\nlater\n", b"got early\r\nlater\r\n"))


async def test_attach_before_the_start_gets_all_output(engine: Engine) -> None:
    ref = await engine.create(body("echo out; echo err >&2; exit 1"))
    stream = await engine.streams.attach(ref)
    await engine.start(ref)
    assert await read_all(stream) == {1: b"out\n", 2: b"err\n"}
    container = engine.find(ref)  # clients request the exit code right after the last output
    assert (container.state, container.exit_code, container.sandbox) == ("exited", 1, None)


async def test_attach_passes_input_to_the_container(engine: Engine) -> None:
    ref = await engine.create(body("cat", open_stdin=True, stdin_once=True))
    stream = await engine.streams.attach(ref, stdin=True)
    await engine.start(ref)
    payload = bytes(range(256)) * 2000

    async def feed() -> None:
        await stream.write(payload)
        await stream.close_stdin()

    feeding = asyncio.get_running_loop().create_task(feed())
    found = await read_all(stream)
    await feeding
    assert found == {1: payload}
    async with asyncio.timeout(10):
        assert await engine.wait(ref) == 0


async def test_a_container_can_use_a_terminal(engine: Engine) -> None:
    ref = await engine.create(body("tty; read x; stty size; echo bye", tty=True, open_stdin=True))
    stream = await engine.streams.attach(ref, stdin=True)
    await engine.start(ref)
    await engine.streams.resize(ref, 40, 100)
    await stream.write(b"go\n")
    text = (await read_all(stream))[1].decode()
    assert "/dev/pts/0" in text
    assert "40 100" in text


async def test_a_container_continues_when_an_attached_client_leaves(engine: Engine) -> None:
    ref = await engine.create(body("for i in $(seq 20); do echo $i; sleep 0.01; done"))
    stream = await engine.streams.attach(ref)
    await engine.start(ref)
    await stream.read()
    await stream.close()
    async with asyncio.timeout(10):
        assert await engine.wait(ref) == 0
    lines = [line.data async for line in engine.streams.logs(ref)]
    assert lines[-1] == b"20\n"


async def test_an_attached_client_that_does_not_read_delays_only_its_container(
    engine: Engine,
) -> None:
    ref = await engine.create(body("head -c 8m /dev/zero; echo done >&2"))
    stream = await engine.streams.attach(ref)
    await engine.start(ref)
    other = await engine.create(body("echo free"))
    await engine.start(other)
    async with asyncio.timeout(10):
        await engine.wait(other)
    assert engine.find(ref).state == "running"
    found = await read_all(stream)
    assert len(found[1]) == 8 << 20


async def test_logs_can_be_followed_and_filtered(engine: Engine) -> None:
    ref = await engine.create(
        body("for i in 1 2 3 4; do echo $i; done; echo e >&2; printf end; sleep 0.3")
    )
    await engine.start(ref)
    followed = [line.data async for line in engine.streams.logs(ref, LogQuery(follow=True))]
    assert followed == [b"1\n", b"2\n", b"3\n", b"4\n", b"e\n", b"end"]
    assert [line.data async for line in engine.streams.logs(ref, LogQuery(tail=2))] == [
        b"e\n",
        b"end",
    ]
    assert [line.data async for line in engine.streams.logs(ref, LogQuery(stdout=False))] == [
        b"e\n"
    ]
    assert [line.data async for line in engine.streams.logs(ref, LogQuery(tail=0))] == []
    every = [line async for line in engine.streams.logs(ref)]
    first = every[0]
    before = LogQuery(until_ns=first.time_ns - 1)
    assert [line.data async for line in engine.streams.logs(ref, before)] == []
    assert (
        len([line async for line in engine.streams.logs(ref, LogQuery(since_ns=first.time_ns))])
        == 6
    )


async def test_followed_logs_continue_with_the_next_run_of_a_container(engine: Engine) -> None:
    script = "[ -e /ran ] && until [ -e /go ]; do sleep 0.01; done && echo two && sleep 100"
    policy = HostConfig(restart_policy=RestartPolicy(name="on-failure"))
    ref = await engine.create(body(f"{script}; touch /ran; echo one; exit 1", host_config=policy))
    await engine.start(ref)
    async with (
        asyncio.timeout(20),
        contextlib.aclosing(
            engine.streams.log_batches(ref, LogQuery(follow=True, restarts=True))
        ) as batches,
    ):
        assert [line.data for line in await anext(batches)] == [b"one\n"]
        again = await engine.wait_for(ref, lambda c: c.exits == 1 and c.has_process)
        root = Path(f"/proc/{again.pid}/root")
        (root / "go").touch()
        assert [line.data for line in await anext(batches)] == [b"two\n"]


@pytest.mark.parametrize("more", [{}, {"compress": "true", "mode": "non-blocking"}])
async def test_followed_logs_are_complete_while_the_files_are_rotated(
    engine: Engine, more: dict[str, str]
) -> None:
    options = LogConfig(config={"max-size": "20k", **more})
    ref = await engine.create(
        body(
            "read x; for i in $(seq 30000); do echo line-$i; done",
            open_stdin=True,
            stdin_once=True,
            host_config=HostConfig(log_config=options),
        )
    )
    stream = await engine.streams.attach(ref, stdin=True)
    await engine.start(ref)
    lines: list[bytes] = []

    async def follow() -> None:
        lines.extend([line.data async for line in engine.streams.logs(ref, LogQuery(follow=True))])

    following = asyncio.get_running_loop().create_task(follow())
    await stream.write(b"go\n")
    await read_all(stream)
    async with asyncio.timeout(20):
        await following
    numbers = [int(line.decode().strip().removeprefix("line-")) for line in lines]
    assert numbers == sorted(numbers)
    assert numbers[-1] == 30000
    directory = engine._disk.directory(ref)
    older = [directory / "container.log.1", directory / "container.log.2"]
    if more:
        packed = b"\x1f\x8b"
        await until("compressed", lambda: all(p.read_bytes()[:2] == packed for p in older))
    sizes = [path.stat().st_size for path in directory.glob("container.log*")]
    assert len(sizes) == 3
    assert max(sizes) < 100_000
    kept = [
        int(line.data.decode()[5:]) async for line in engine.streams.logs(ref, LogQuery(tail=3000))
    ]
    assert kept == list(range(30000 - len(kept) + 1, 30001))
    assert len(kept) > 1000


async def test_non_blocking_output_does_not_wait_for_the_shim(
    engine: Engine,
) -> None:
    """The shim may be busy with the logs of other containers.

    The container can write as much as its buffer holds. The test suspends the shim.
    """
    log = LogConfig(type="json-file", config={"mode": "non-blocking"})
    script = "until [ -e /go ]; do sleep 0.01; done; head -c 900000 /dev/zero; touch /done; sleep 9"
    ref = await engine.create(body(script, host_config=HostConfig(log_config=log)))
    await engine.start(ref)
    root = Path(f"/proc/{engine.find(ref).pid}/root")
    os.kill(engine.shim_pid, signal.SIGSTOP)
    try:
        (root / "go").touch()
        await until("all is written", (root / "done").exists)
    finally:
        os.kill(engine.shim_pid, signal.SIGCONT)
    await engine.stop(ref, timeout_s=0)
    written = [len(line.data) async for line in engine.streams.logs(ref, LogQuery())]
    assert sum(written) == 900_000


async def test_logs_of_the_log_driver_none_cannot_be_read(engine: Engine) -> None:
    ref = await engine.create(
        body("echo x", host_config=HostConfig(log_config=LogConfig(type="none")))
    )
    await engine.start(ref)
    await engine.wait(ref)
    with pytest.raises(NotSupported, match="does not support reading"):
        engine.streams.logs(ref)


async def test_a_terminal_can_be_used_through_a_websocket(engine: Engine, tmp_path: Path) -> None:
    script = "stty -echo; read line; echo got $line; exit 3"
    ref = await engine.create(body(script, tty=True, open_stdin=True))
    route = next(
        r
        for r in ContainerRoutes(cast(Backend, SimpleNamespace(engine=engine))).routes()
        if r.path.endswith("/attach/ws")
    )

    async def attach(request: web.Request) -> web.StreamResponse:
        request[CLIENT_API_VERSION] = (1, 43)
        return await route.handler(request)

    app = web.Application()
    app.router.add_get(route.path, attach)
    runner = web.AppRunner(app)
    await runner.setup()
    path = str(tmp_path / "api.sock")
    await web.UnixSite(runner, path).start()
    url = f"http://x/containers/{ref}/attach/ws?stream=1&stdin=1&stdout=1"
    connector = aiohttp.UnixConnector(path)
    async with (
        asyncio.timeout(20),
        aiohttp.ClientSession(connector=connector) as session,
        session.ws_connect(url) as client,
    ):
        await engine.start(ref)
        await client.send_bytes(b"words\n")
        shown = b""
        while (message := await client.receive()).type is aiohttp.WSMsgType.BINARY:
            shown += message.data
        assert b"got words\r\n" in shown
        assert client.close_code == 1000
        assert await engine.wait(ref) == 3
    await runner.cleanup()


@pytest.mark.parametrize("is_cut", [False, True])
async def test_only_whole_output_ends_with_a_mark(
    engine: Engine, tmp_path: Path, is_cut: bool
) -> None:
    async def attach(request: web.Request) -> web.StreamResponse:
        request[CLIENT_API_VERSION] = (1, 43)
        return await ContainerRoutes(cast(Backend, SimpleNamespace(engine=engine))).attach(request)

    app = web.Application()
    app.router.add_post("/{id}", attach)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.UnixSite(runner, str(tmp_path / "s")).start()
    ref = await sleeper(engine)
    reader, writer = await asyncio.open_unix_connection(tmp_path / "s")
    try:
        writer.write(f"POST /{ref}?stream=1&stdout=1&marks=1 HTTP/1.1\r\nHost: x\r\n\r\n".encode())
        await reader.readuntil(b"\r\n\r\n" + bytes(8))
        if is_cut:
            os.kill(engine.shim_pid, signal.SIGKILL)
        else:
            await engine.kill(ref, "SIGKILL")
        assert await reader.read() == (b"" if is_cut else bytes(8))
    finally:
        writer.close()
        await runner.cleanup()
