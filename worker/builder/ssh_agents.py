"""Lets commands use the client's SSH agent, through the sockets of `RUN --mount=type=ssh`."""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Sequence
from pathlib import Path

import msgspec

from common.errors import Invalid, ShoalError
from common.model.container import HostConfig
from common.model.mounts import Mount as Bound
from worker.builder.build_request import BuildSession
from worker.dockerfile.run_mount import Mount

_TARGET = "/run/buildkit/ssh_agent"


class SshAgentSockets:
    """The SSH agent sockets of one command. `variables` has SSH_AUTH_SOCK for the first of them."""

    def __init__(self, client: BuildSession, directory: Path) -> None:
        """Prepare sockets for the SSH agents of `client`. `directory` must be empty."""
        self._client = client
        self._directory = directory
        self.variables: dict[str, str] = {}

    async def with_socket_mounts(
        self, mounts: Sequence[Mount], host: HostConfig, stack: contextlib.AsyncExitStack
    ) -> HostConfig:
        """Return the container settings `host` with an SSH agent's socket for each of `mounts`.

        The sockets stay open until `stack` is closed.

        Raises Invalid if a required SSH agent is missing. Other missing agents are left out.
        """
        bound = list(host.mounts or ())
        for number, mount in enumerate(mounts):
            options = mount.options
            id = options.get("id") or "default"
            if not await self._client.has_ssh_agent(id):
                if options.get("required", "false") != "false":
                    raise Invalid(f"no SSH agent {id!r} is given: build with --ssh {id}")
                continue
            path, target = (
                self._directory / str(number),
                options.get("target", f"{_TARGET}.{number}"),
            )
            await stack.enter_async_context(self._serving(path, id))
            os.chown(path, int(options.get("uid") or "0"), int(options.get("gid") or "0"))
            path.chmod(int(options.get("mode") or "0600", 8) & 0o777)
            bound.append(Bound(type="bind", source=str(path), target=target))
            self.variables.setdefault("SSH_AUTH_SOCK", target)
        return msgspec.structs.replace(host, mounts=tuple(bound))

    @contextlib.asynccontextmanager
    async def _serving(self, path: Path, id: str) -> AsyncIterator[None]:
        """Connect each program that uses the socket `path` to the client's SSH agent `id`."""
        talks = set[asyncio.Task[None]]()

        def connected(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            talk = asyncio.get_running_loop().create_task(
                self._talk(id, reader, writer), name="SSH agent of a build"
            )
            talks.add(talk)
            talk.add_done_callback(talks.discard)

        server = await asyncio.start_unix_server(connected, path)
        try:
            yield
        finally:
            server.close()
            for talk in talks:
                talk.cancel()
            await asyncio.gather(*talks, return_exceptions=True)

    async def _talk(
        self, id: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        try:
            # After an error, the program sees a closed connection.
            with contextlib.suppress(ShoalError, ConnectionError):
                await self._client.forward_ssh_agent(id, reader, writer)
        finally:
            writer.close()
