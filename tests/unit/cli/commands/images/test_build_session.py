"""Tests how the daemon gets the secrets and SSH agents of `shoal build`."""

import asyncio
import contextlib
import socket
import threading
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
from aiohttp import web

from cli.client.client import Client
from cli.client.errors import CliError
from cli.commands.images import build_session
from node.buildkit.session import BuildKitSessions

pytestmark = pytest.mark.real_time


def test_build_secrets_come_from_files_and_variables(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "b").write_text("file")
    monkeypatch.setenv("A", "variable")
    monkeypatch.chdir(tmp_path)
    given = ("id=a,env=A", f"id=c,src={tmp_path}/b", "id=A", "id=b", "type=env,id=d,source=A")
    assert build_session.read_secrets(given) == {
        "a": b"variable", "c": b"file", "A": b"variable", "b": b"file", "d": b"variable",
    }  # fmt: skip
    for wrong in ("a", "id=a,no=1", "id=none", "id=x,type=y"):
        with pytest.raises(CliError, match="--secret"):
            build_session.read_secrets((wrong,))


def test_ssh_option_takes_the_socket_of_an_ssh_agent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("SSH_AUTH_SOCK", raising=False)
    with pytest.raises(CliError, match="start one with"):
        build_session.parse_ssh_agents(("default",))
    (tmp_path / "key").touch()
    with pytest.raises(CliError, match=r"ssh-add .*key and give --ssh default"):
        build_session.parse_ssh_agents((f"default={tmp_path}/key",))
    with socket.socket(socket.AF_UNIX) as listening:
        listening.bind(str(tmp_path / "agent"))
        monkeypatch.setenv("SSH_AUTH_SOCK", str(tmp_path / "agent"))
        assert build_session.parse_ssh_agents(("default",)) == {"default": str(tmp_path / "agent")}


@pytest.fixture
def ssh_agent(tmp_path: Path) -> Iterator[str]:
    """Run a server that takes the place of an SSH agent, and returns its input in capitals."""
    path = str(tmp_path / "agent")
    with socket.socket(socket.AF_UNIX) as listening:
        listening.bind(path)
        listening.listen()

        def answer() -> None:
            with contextlib.suppress(OSError):
                talk, _ = listening.accept()
                with talk:
                    while data := talk.recv(1000):
                        talk.sendall(data.upper())

        thread = threading.Thread(target=answer)
        thread.start()
        yield path
        listening.shutdown(socket.SHUT_RDWR)
        thread.join()


@pytest.fixture
async def daemon(tmp_path: Path) -> AsyncIterator[tuple[BuildKitSessions, str]]:
    sessions, app = BuildKitSessions(), web.Application()
    app.router.add_post("/session", sessions.serve)
    runner = web.AppRunner(app)
    await runner.setup()
    await web.UnixSite(runner, tmp_path / "api").start()
    yield sessions, f"unix://{tmp_path}/api"
    await runner.cleanup()


async def test_the_daemon_reads_build_secrets_and_uses_the_ssh_agent(
    daemon: tuple[BuildKitSessions, str], ssh_agent: str
) -> None:
    sessions, host = daemon
    client, large = Client(host), bytes(400_000)
    given = {"a": b"1", "large": large}, {"default": ssh_agent}
    opened = build_session.open_session(client, *given)
    session = await sessions.get(await asyncio.to_thread(opened.__enter__))  # noqa: TID251
    try:
        assert [await session.secret(id) for id in ("a", "large", "none")] == [b"1", large, None]
        assert [await session.has_ssh_agent(id) for id in ("default", "other")] == [True, False]
        ours, theirs = socket.socketpair()
        reader, writer = await asyncio.open_connection(sock=ours)
        inner, outer = await asyncio.open_connection(sock=theirs)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(session.forward_ssh_agent("default", inner, outer))
            writer.write(b"hello")
            assert await reader.readexactly(5) == b"HELLO"
            writer.close()
        outer.close()
    finally:
        await asyncio.to_thread(opened.__exit__, None, None, None)  # noqa: TID251
