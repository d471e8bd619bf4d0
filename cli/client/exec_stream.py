"""Exchanges data with a process or transfer in a task, and notices if any of it is lost."""

import contextlib
import select
import socket
import struct
import sys

from cli.client.client import Client
from cli.client.errors import CliError, MalformedResponse
from cli.client.terminal import exec_exit_code

_FRAME = struct.Struct(">BxxxL")  # the stream, and the size of the data


class ExecStream:
    """Starts the exec `id` of the leader. Its methods raise CliError."""

    def __init__(self, client: Client, id: str) -> None:
        self._client, self._id = client, id
        self.sock, self._begun = client.hijack(f"/shoal/exec/{id}/start", {})
        self._received = 0
        self._rest = b""  # of the last frame
        self._has_ended = False

    def close(self) -> None:
        self.sock.close()

    def read(self, size: int = sys.maxsize) -> bytes:
        """Return up to `size` bytes of one frame of stdout; b"" only after a successful end."""
        while not self._rest and not self._has_ended:
            try:
                stream, length = _FRAME.unpack(self._receive(_FRAME.size))
                data = self._receive(length)
            except (EOFError, ConnectionResetError):
                self._check_end()
                break
            except OSError as error:
                raise CliError(f"the connection was lost: {error}") from error
            self._received += length
            if stream == 1:
                self._rest = data
            else:
                sys.stderr.write(data.decode(errors="replace"))
        data, self._rest = self._rest[:size], self._rest[size:]
        return data

    def write(self, data: bytes) -> None:
        """Send input to a process that answers only at its end."""
        with contextlib.suppress(OSError):
            if not select.select([self.sock], [], [], 0)[0]:
                self.sock.sendall(data)
                return
        self.wait_for_exit()
        raise CliError("the connection ended before all data was sent")

    def wait_for_exit(self) -> None:
        """End the input, and wait for a successful end."""
        with contextlib.suppress(OSError):
            self.sock.shutdown(socket.SHUT_WR)
        while self.read():
            pass

    def _receive(self, size: int) -> bytes:
        data, self._begun = self._begun[:size], self._begun[size:]
        while len(data) < size:
            if not (piece := self.sock.recv(size - len(data), socket.MSG_WAITALL)):
                raise EOFError
            data += piece
        return data

    def _check_end(self) -> None:
        try:
            found = self._client.get(f"/shoal/exec/{self._id}/json")
        except (CliError, OSError, MalformedResponse) as error:
            raise CliError(f"the connection was lost: {error}") from error
        if found["Error"]:
            raise CliError(found["Error"])
        if code := exec_exit_code(found, self._received, has_left=False):
            raise CliError(f"the command has exited with {code}")
        self._has_ended = True
