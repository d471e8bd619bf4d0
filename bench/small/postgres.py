"""A client of PostgreSQL for simple queries without a password. It runs outside the machines."""

import socket
import struct

from lab.namespaces import LabError

_PROTOCOL_3 = 3 << 16


class Session:
    """A session of the user `postgres`. Its methods raise OSError and LabError."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._input = connection.makefile("rb")

    @classmethod
    def open(cls, connection: socket.socket) -> "Session":
        """Log in. If that fails, the connection is closed."""
        session = cls(connection)
        try:
            session._send(b"", struct.pack("!I", _PROTOCOL_3) + b"user\0postgres\0\0")
            session._read_answer()
        except (OSError, LabError):
            session.close()
            raise
        return session

    def query(self, text: str) -> str:
        """Run the statements, and return the value of the last row, which has one column."""
        self._send(b"Q", text.encode() + b"\0")
        return self._read_answer()

    def close(self) -> None:
        self._input.close()
        self._connection.close()

    def _send(self, kind: bytes, body: bytes) -> None:
        self._connection.sendall(kind + struct.pack("!I", len(body) + 4) + body)

    def _read_answer(self) -> str:
        value = ""
        while len(header := self._input.read(5)) == 5:
            kind, length = struct.unpack("!cI", header)
            body = self._input.read(length - 4)
            if kind == b"D":  # a row: the number of columns, the first one's length, its value
                value = body[6:].decode()
            elif kind == b"E":
                fields = {field[:1]: field[1:] for field in body.split(b"\0")}
                raise LabError(fields.get(b"M", body).decode(errors="replace"))
            elif kind == b"Z":  # ready for the next query
                return value
        raise LabError("PostgreSQL closed the connection")
