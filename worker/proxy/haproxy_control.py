"""The directory that the daemon shares with HAProxy: its files, and its sockets.

HAProxy's user may read all of it. On the node, only root can enter the directory.
"""

import asyncio
import contextlib
import os
import shutil
import struct
from collections.abc import Mapping
from pathlib import Path
from socket import SO_PEERCRED, SOL_SOCKET

from common.errors import Unavailable
from common.wire import transport_compat
from worker.proxy.haproxy_state import HAProxyCommand

ANSWER_S = 5.0
_ANSWER_MAX = 64 << 20


class HAProxyNotRunning(Unavailable):
    """No HAProxy listens at the socket."""


class HAProxyControl:
    """Writes files for HAProxy, and sends it commands. The methods without `async` block."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    def prepare_directory(self) -> None:
        self.directory.mkdir(mode=0o700, exist_ok=True)
        for name, mode in (("files", 0o755), ("sockets", 0o777)):
            (self.directory / name).mkdir(exist_ok=True)
            (self.directory / name).chmod(mode)

    def write_files(self, files: Mapping[str, bytes]) -> None:
        """Replace all files by `files`."""
        self.prepare_directory()
        for old in (self.directory / "files").iterdir():
            shutil.rmtree(old) if old.is_dir() else old.unlink()
        for name, data in files.items():
            path = self.directory / "files" / name
            path.parent.mkdir(exist_ok=True)
            path.parent.chmod(0o755)
            path.write_bytes(data)
            path.chmod(0o644)

    async def run_command(self, command: HAProxyCommand) -> None:
        """Run `command` in the current worker. Raises Unavailable."""
        answer = await self.request(command.text)
        if not (command.success in answer if command.success else not answer):
            raise Unavailable(f"HAProxy answered {command!r} with {answer[:300]!r}")

    async def info(self) -> dict[str, str]:
        """Return the facts of the current worker, such as its description. Raises Unavailable."""
        lines = (await self.request("show info")).splitlines()
        return {name.lower(): value for name, _, value in (one.partition(": ") for one in lines)}

    async def pid(self) -> int:
        """Return the process id of HAProxy's master, as this node sees it. Raises OSError."""
        async with asyncio.timeout(ANSWER_S):
            _, writer = await self._connect("master")
        with contextlib.closing(writer):
            peer = writer.get_extra_info("socket").getsockopt(SOL_SOCKET, SO_PEERCRED, 12)
        return int(struct.unpack("3i", peer)[0])

    async def request(self, text: str, socket: str = "admin") -> str:
        """Send one command, and return the answer. Raises Unavailable."""
        try:
            async with asyncio.timeout(ANSWER_S):
                reader, writer = await self._connect(socket)
                with contextlib.closing(writer):
                    transport_compat.write(writer, f"{text}\n".encode())
                    if socket == "master" and not writer.is_closing():  # it would wait for more
                        writer.write_eof()
                    answer = bytearray()
                    while len(answer) < _ANSWER_MAX and (more := await reader.read(1 << 16)):
                        answer += more
        except (FileNotFoundError, ConnectionRefusedError) as error:
            raise HAProxyNotRunning("HAProxy does not run") from error
        except OSError as error:
            raise Unavailable(f"HAProxy does not answer: {str(error) or 'timeout'}") from error
        return answer.decode(errors="replace").strip()

    async def _connect(self, name: str) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        # The container can write there, so a link must not lead to another socket of the node.
        handle = os.open(self.directory / "sockets" / name, os.O_PATH | os.O_NOFOLLOW)
        try:
            return await asyncio.open_unix_connection(f"/proc/self/fd/{handle}")
        finally:
            os.close(handle)
