"""A process at the other end of an attached connection."""

import asyncio


class UppercaseProcess:
    """A process that returns its input in capitals, and says goodbye at the end of it."""

    def __init__(self) -> None:
        self._output: asyncio.Queue[tuple[int, bytes] | None] = asyncio.Queue()
        self.closed = asyncio.Event()
        self.ignores_eof = False
        self.busy = False  # True: the process does not read its input
        self._output.put_nowait((1, b"hello\n"))

    async def read(self) -> tuple[int, bytes] | None:
        return await self._output.get()

    async def write(self, data: bytes) -> None:
        if self.busy:
            await self.closed.wait()
        self._output.put_nowait((1, data.upper()))

    def end(self) -> None:
        self._output.put_nowait(None)

    async def close_stdin(self) -> None:
        if self.ignores_eof:
            return
        self._output.put_nowait((2, b"goodbye\n"))
        self._output.put_nowait(None)

    async def close(self) -> None:
        self.closed.set()
