"""Encrypts and decrypts the data of a TLS connection. The caller sends and receives the bytes.

Each direction can be closed separately, as with TCP. Docker's client closes its own direction when
its input ends, and continues to read. With Python's own TLS connections, this is not possible.
"""

import contextlib
import ssl

_PIECE = 16 * 1024  # the largest record of TLS; each read returns at most one


class TlsStream:
    def __init__(
        self, context: ssl.SSLContext, *, server: bool, server_hostname: str | None = None
    ) -> None:
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        self._object = context.wrap_bio(
            self._incoming, self._outgoing, server_side=server, server_hostname=server_hostname
        )
        self._records: list[bytes] = []  # encrypted before the content of `_outgoing`
        self.ready = False  # True after the handshake
        self.ended = False  # True after the other end has closed its direction

    @property
    def ssl_object(self) -> ssl.SSLObject:
        return self._object

    def receive(self, data: bytes) -> bytes:
        """Return the decrypted content of `data`, which the other end sent.

        Raises ssl.SSLError. After this error, `take_outgoing` returns an alert for the other end.
        """
        self._incoming.write(data)
        if not self.ready:
            try:
                self._object.do_handshake()
            except ssl.SSLWantReadError:
                return b""
            self.ready = True
        pieces = []
        with contextlib.suppress(ssl.SSLWantReadError):
            # A read of nothing raises an error, which costs as much as a small record.
            while not self.ended and (self._incoming.pending or self._object.pending()):
                pieces.append(self._read())
        return b"".join(pieces)

    def _read(self) -> bytes:
        try:
            piece = self._object.read(_PIECE)
        except ssl.SSLZeroReturnError:  # both ends have closed their directions
            piece = b""
        self.ended = not piece
        return piece

    def write(self, data: bytes | bytearray | memoryview) -> None:
        """Encrypt `data`. Call `take_outgoing` to get the bytes to send."""
        left = memoryview(data).cast("B")
        while left:
            left = left[self._object.write(left[:_PIECE]) :]
            # A MemoryBIO never shrinks, so each connection would keep room for its largest message.
            self._records.append(self._outgoing.read())

    def close_write(self) -> None:
        """Close this end's direction. Data from the other end can still be received."""
        # `unwrap` raises an error if the other end has not closed its direction yet.
        with contextlib.suppress(ssl.SSLError):
            self._object.unwrap()

    def take_outgoing(self) -> bytes:
        """Return the encrypted bytes that have to be sent now."""
        records, self._records = self._records, []
        return b"".join((*records, self._outgoing.read()))
