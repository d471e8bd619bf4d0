"""Tests the sockets of RUN --mount=type=ssh."""

import asyncio
import contextlib
import os
from pathlib import Path

import pytest

from common.errors import Invalid
from common.model.container import HostConfig
from worker.builder.build_request import StaticAuthSession
from worker.builder.ssh_agents import SshAgentSockets
from worker.dockerfile.run_mount import parse_mount

pytestmark = pytest.mark.real_time


class Client(StaticAuthSession):
    """A client with one SSH agent, which returns its input in capitals."""

    async def has_ssh_agent(self, id: str) -> bool:
        return id == "default"

    async def forward_ssh_agent(
        self, id: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        while data := await reader.read(100):
            writer.write(data.upper())


async def test_a_command_gets_a_socket_for_each_agent(tmp_path: Path) -> None:
    agents = SshAgentSockets(Client(), tmp_path)
    mounts = [
        parse_mount(text) for text in ("type=ssh,id=no", "type=ssh", "type=ssh,mode=666,target=/x")
    ]
    async with contextlib.AsyncExitStack() as stack:
        host = await agents.with_socket_mounts(mounts, HostConfig(), stack)
        one, other = host.mounts or ()
        assert (one.target, other.target) == ("/run/buildkit/ssh_agent.1", "/x")
        assert [os.stat(each.source).st_mode & 0o777 for each in (one, other)] == [0o600, 0o666]
        assert agents.variables == {"SSH_AUTH_SOCK": one.target}
        reader, writer = await asyncio.open_unix_connection(one.source)
        writer.write(b"hello")
        assert await reader.readexactly(5) == b"HELLO"
        writer.close()
    with pytest.raises((ConnectionRefusedError, FileNotFoundError)):  # Python 3.13 deletes it
        await asyncio.open_unix_connection(one.source)


async def test_a_build_without_a_required_ssh_agent_is_refused(tmp_path: Path) -> None:
    async with contextlib.AsyncExitStack() as stack:
        with pytest.raises(Invalid, match="build with --ssh no"):
            await SshAgentSockets(Client(), tmp_path).with_socket_mounts(
                [parse_mount("type=ssh,id=no,required")], HostConfig(), stack
            )
