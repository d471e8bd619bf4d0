"""Prints the output of build stages one after the other, although they run at the same time."""

import asyncio
import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import msgspec

Report = Callable[[dict[str, Any]], Awaitable[None]]  # gets messages in Docker's JSON format


class StageOutput:
    """Buffers the output of one stage in a temporary file until it is the stage's turn."""

    def __init__(self, report: Report, directory: Path) -> None:
        self._report = report
        self._buffer = tempfile.TemporaryFile(dir=directory)  # noqa: SIM115  closed in `close`
        self._lock = asyncio.Lock()
        self._is_printing = False

    async def write_text(self, text: str) -> None:
        await self.write_message({"stream": text})

    async def write_message(self, item: dict[str, Any]) -> None:
        async with self._lock:
            if self._is_printing:
                await self._report(item)
            else:
                self._buffer.write(msgspec.json.encode(item) + b"\n")

    async def start_printing(self) -> None:
        """Print the buffered output. From now on, print new output immediately."""
        async with self._lock:
            if self._is_printing:
                return
            self._buffer.seek(0)
            for line in self._buffer:
                await self._report(msgspec.json.decode(line))
            self._is_printing = True

    def close(self) -> None:
        self._buffer.close()
