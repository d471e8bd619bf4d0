"""Upgrades the daemon, and checks that the shim gets the new code in the same process."""

import asyncio
import shutil
import tempfile
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from common.model.container import ContainerCreate, HostConfig, LogConfig
from lab import release
from tests.integration.engine.shim_program import code_of
from tests.support.fakes.fake_node import EngineNode, engine_node
from tests.support.formats import old_release
from tests.support.inside import begin, inside
from worker.engine.exec import ExecConfig
from worker.runtime import shim_client, shim_version

pytestmark = pytest.mark.root
NEW = shim_client._SHIM
RUNTIMES = [
    "shoal",
    pytest.param(
        "crun", marks=pytest.mark.skipif(not shutil.which("crun"), reason="crun is not installed")
    ),
]


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[EngineNode]:
    """Start a node whose shim runs the code of an earlier release. Its files are then deleted."""
    code = tmp_path / "code"
    old_release.copy(code)
    with tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
        (tmp_path / "run").symlink_to(memory)
        with monkeypatch.context() as patch:
            patch.setattr(shim_client, "_SHIM", code / NEW.relative_to(release.PRESENT))
            patch.setattr(shim_version, "installed_version", lambda: "0.1.5+earlier")
            context = engine_node(tmp_path)
            node = await context.__aenter__()
        shutil.rmtree(code)
        try:
            yield node
        finally:
            await context.__aexit__(None, None, None)


async def restart(node: EngineNode) -> str:
    """Start another daemon with the same shim.

    Return the program that the shim executed last.
    """
    shim = node.engine.shim_pid
    await node.restart(orderly=False)
    assert node.engine.shim_pid == shim
    return code_of(node)


async def upgrade(node: EngineNode) -> None:
    """Start another daemon, and check that the shim's process continues with new code."""
    assert await restart(node) == str(shim_client._SHIM)


async def lines(node: EngineNode, ref: str) -> list[bytes]:
    return [line.data async for line in node.engine.streams.logs(ref)]


async def read(stream: object, until: bytes) -> bytes:
    """Return the output of an attached client, up to the given text."""
    found = b""
    async with asyncio.timeout(10):
        while until not in found:
            packet = await stream.read()  # type: ignore[attr-defined]
            assert packet is not None, found
            found += packet[1]
    return found


@pytest.mark.long_matrix
@pytest.mark.parametrize("runtime", RUNTIMES)
@pytest.mark.parametrize("tty", [False, True], ids=["pipe", "terminal"])
async def test_an_attached_client_stays_connected_during_upgrades(
    node: EngineNode, tty: bool, runtime: str
) -> None:
    script = "while read line; do echo got $line; [ $line = end ] && exit 6; done"
    body = ContainerCreate(
        image="busybox",
        cmd=("sh", "-c", script),
        open_stdin=True,
        tty=tty,
        host_config=HostConfig(runtime=runtime),
    )
    ref = await node.engine.create(body)
    stream = await node.engine.streams.attach(ref, stdin=True)
    await node.engine.start(ref)
    await stream.write(b"one\n")
    await read(stream, b"got one")
    for word in (b"two", b"three"):  # the shim is renewed twice
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(shim_version, "installed_version", lambda word=word: f"0.2.0+{word}")
            await upgrade(node)
        await stream.write(word + b"\n")
        await read(stream, b"got " + word)
    await node.engine.streams.resize(ref, 33, 44)
    again = await node.engine.streams.attach(ref, stdin=True)
    await again.write(b"end\n")
    await read(stream, b"got end")
    async with asyncio.timeout(10):
        assert await node.engine.wait(ref) == 6
    await stream.close()
    await again.close()
    said = [line for line in await lines(node, ref) if line.startswith(b"got")]
    assert [line.split()[1] for line in said] == [b"one", b"two", b"three", b"end"]


@pytest.mark.parametrize("mode", ["blocking", "non-blocking"])
async def test_no_output_is_lost_during_an_upgrade(
    node: EngineNode, tmp_path: Path, mode: str
) -> None:
    script = "i=0; until [ -e /told/end ]; do i=$((i+1)); echo $i; done; echo end"
    host = HostConfig(
        binds=(f"{tmp_path}:/told",),
        log_config=LogConfig(config={"mode": mode, "max-size": "200k", "max-file": "1000"}),
    )
    ref = await begin(node, script, host)
    await upgrade(node)
    (tmp_path / "end").touch()
    async with asyncio.timeout(20):
        assert await node.engine.wait(ref) == 0
    found = await lines(node, ref)
    assert found == [*(b"%d\n" % n for n in range(1, len(found))), b"end\n"]


def new_code(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, when_executed: str) -> None:
    """Install new code of the shim, which runs special commands before it takes over."""
    program = tmp_path / "program.py"
    program.write_text(
        f"import os, runpy, select, sys\nif sys.argv[2] == 'take-over':\n    {when_executed}\n"
        f"__file__ = {str(NEW)!r}\nexec(compile(open(__file__).read(), __file__, 'exec'))\n"
    )
    monkeypatch.setattr(shim_client, "_SHIM", program)


async def test_a_container_that_ends_during_an_upgrade_has_its_exit_code(
    node: EngineNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    script = "until [ -e /told/end ]; do sleep 0.01; done; echo last; exit 7"
    ref = await begin(node, script, HostConfig(binds=(f"{tmp_path}:/told",)))
    pidfd_open = f"__import__('ctypes').CDLL(None).syscall(434, {node.engine.find(ref).pid}, 0)"
    wait = f"open({str(tmp_path / 'end')!r}, 'w'); p = {pidfd_open}; "
    new_code(tmp_path, monkeypatch, wait + "select.select([p], [], [])")
    await upgrade(node)
    async with asyncio.timeout(10):
        assert await node.engine.wait(ref) == 7
    assert await lines(node, ref) == [b"last\n"]


async def test_a_shim_that_is_killed_during_its_upgrade_is_replaced(
    node: EngineNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    ref = await begin(node, "read line; echo got $line; sleep 100", open_stdin=True)
    pid, shim = node.engine.find(ref).pid, node.engine.shim_pid
    new_code(tmp_path, monkeypatch, "os.kill(os.getpid(), 9)")
    await node.restart(orderly=False)
    assert node.engine.shim_pid != shim
    assert node.engine.find(ref).pid == pid
    assert await inside(node, "echo more") == "more\n"


async def test_the_shim_keeps_its_old_code_if_the_new_one_does_not_start(
    node: EngineNode,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """When its last container has ended, a new shim replaces it."""
    ref, before = await begin(node, "sleep 100"), code_of(node)
    broken = tmp_path / "broken.py"
    broken.write_text("import no_such_module")
    with monkeypatch.context() as patch:
        patch.setattr(shim_client, "_SHIM", broken)
        assert await restart(node) == before
    assert "No module named 'no_such_module'" in caplog.text
    old = node.engine.shim_pid
    for runtime in ("shoal", "crun") if shutil.which("crun") else ("shoal",):
        assert await inside(node, "echo on", HostConfig(runtime=runtime)) == "on\n"
    assert node.engine.shim_pid == old
    await node.engine.kill(ref)
    assert node.engine.find(ref).exit_code == 137
    await replaced(node, old)


async def replaced(node: EngineNode, old: int) -> None:
    """Wait until another keeper has replaced this one."""
    async with asyncio.timeout(20):
        while node.engine.shim_pid == old:  # noqa: ASYNC110 - it has no event for this
            await asyncio.sleep(0.01)
    assert code_of(node) == str(NEW)
    assert await inside(node, "echo more") == "more\n"


async def test_an_older_daemon_does_not_replace_a_newer_shim(
    node: EngineNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    ref, before = await begin(node, "sleep 100"), code_of(node)
    monkeypatch.setattr(shim_version, "installed_version", lambda: "0.1.4+older")
    assert await restart(node) == before
    await node.engine.kill(ref)
    assert node.engine.find(ref).exit_code == 137
    assert await inside(node, "echo on") == "on\n"


async def test_a_new_daemon_gets_the_exit_codes_of_earlier_execs(
    node: EngineNode, tmp_path: Path
) -> None:
    ref = await begin(node, "sleep 100", HostConfig(binds=(f"{tmp_path}:/told",)))
    script = "until [ -e /told/end ]; do sleep 0.01; done; exit 8"
    exec_id = node.engine.execs.create(node.engine.find(ref), ExecConfig(cmd=("sh", "-c", script)))
    await node.engine.execs.start(exec_id, detach=True)
    await upgrade(node)
    ended = asyncio.get_running_loop().create_future()
    node.engine.execs.on_exit = lambda *told: ended.set_result(told)  # type: ignore[method-assign]
    (tmp_path / "end").touch()
    async with asyncio.timeout(10):
        assert await ended == (exec_id, 8)
