"""Checks that clients notice if an archive fails while it is sent: the connection breaks."""

import asyncio
from collections.abc import AsyncGenerator
from pathlib import Path

import pytest
from aiohttp import web

from common.errors import NotFound
from node.api.app import make_app
from tests.support.api_daemon import api_daemon


async def _breaking(names: list[str]) -> AsyncGenerator[bytes, None]:
    yield b"the beginning"
    raise NotFound("a blob is missing")


@pytest.mark.real_time
async def test_the_connection_breaks_if_a_blob_is_missing_while_saving_an_image(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with api_daemon(tmp_path, monkeypatch) as daemon:
        monkeypatch.setattr(daemon.images.archives, "save", _breaking)
        runner = web.AppRunner(make_app(daemon))
        await runner.setup()
        await web.UnixSite(runner, str(tmp_path / "api.sock")).start()
        reader, writer = await asyncio.open_unix_connection(tmp_path / "api.sock")
        writer.write(b"GET /images/web/get HTTP/1.1\r\nHost: d\r\n\r\n")
        answer = await reader.read()  # reads until the server closes the connection
        writer.close()
        await runner.cleanup()
    assert answer.count(b"HTTP/1.1") == 1
    assert not answer.endswith(b"0\r\n\r\n")
