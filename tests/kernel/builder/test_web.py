"""Downloads files from web servers for builds."""

import gzip
import os
import tarfile
from pathlib import Path
from unittest.mock import Mock

import pytest
import zstandard
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from common.errors import Invalid, Unavailable
from tests.kernel.builder.file_server import address
from worker.builder import http_source
from worker.builder.build_context import BuildContext, read_dockerfile
from worker.builder.build_request import StaticAuthSession
from worker.builder.http_source import stream_url
from worker.builder.temp_directory import BuildTempDir

__all__ = ["address"]


async def test_a_build_context_can_be_a_downloaded_archive_or_dockerfile(
    tmp_path: Path, address: str
) -> None:
    with tarfile.open(tmp_path / "all.tgz", "w:gz") as archive:
        for name in ("Dockerfile", "dir/file"):
            archive.addfile(tarfile.TarInfo(name))
    plain = gzip.decompress((tmp_path / "all.tgz").read_bytes())
    (tmp_path / "all.tar.zst").write_bytes(zstandard.compress(plain))
    (tmp_path / "alone").write_text("FROM scratch")
    (parent := tmp_path / "work").mkdir()
    context = BuildContext(BuildTempDir(parent), None)
    root = await context.fetch_remote(f"{address}/all.tgz", StaticAuthSession())
    assert sorted(os.listdir(f"/proc/self/fd/{root}")) == ["Dockerfile", "dir"]
    assert await context.open_client_files(["dir"], print_nothing, list) == root
    packed = BuildContext(BuildTempDir(parent), None)
    root = await packed.fetch_remote(f"{address}/all.tar.zst", StaticAuthSession())
    assert sorted(os.listdir(f"/proc/self/fd/{root}")) == ["Dockerfile", "dir"]
    alone = BuildContext(BuildTempDir(parent), None)
    assert read_dockerfile(
        await alone.fetch_remote(f"{address}/alone", StaticAuthSession()), "Dockerfile"
    )
    assert (context.is_dockerfile, alone.is_dockerfile) == (False, True)
    with pytest.raises(Invalid, match=r"failed to GET .*/none with status 404"):
        await BuildContext(BuildTempDir(parent), None).fetch_remote(
            f"{address}/none", StaticAuthSession()
        )
    for one in (context, packed, alone):
        one.close()
    assert b"".join([chunk async for chunk in stream_url(f"{address}/alone")]) == b"FROM scratch"


async def print_nothing(_: str) -> None:
    pass


async def test_each_url_of_a_download_is_sent_unchanged_with_its_own_login_and_proxy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    signed, seen = "?key=a%2Fb%3A%7E%2A", []

    async def answer(request: web.BaseRequest) -> web.Response:
        seen.append((request.raw_path, request.headers.get("Authorization")))
        places = {"/a": f"/b c{signed}", "/b c": f"http://127.0.0.1:{other.port}/d{signed}"}
        if place := (places | {"/circle": "/circle"}).get(request.path):
            return web.Response(status=302, headers={"Location": place})
        return web.Response(text="content")

    monkeypatch.setattr(http_source, "proxy_for", proxy_for := Mock(return_value=None))
    async with RawTestServer(answer) as first, RawTestServer(answer) as other:
        start = f"http://127.0.0.1:{first.port}"
        await http_source.download(f"{start}/a{signed}", tmp_path, "", "/", login="token")
        assert seen == [
            (f"/a{signed}", "token"),
            (f"/b%20c{signed}", "token"),
            (f"/d{signed}", None),
        ]
        assert proxy_for.call_args.args[0].port == other.port
        with pytest.raises(Unavailable, match="redirects"):
            await http_source.download(f"{start}/circle", tmp_path, "", "/")
        await http_source.download(start.replace("//", "//u:p%40@") + "/e", tmp_path, "", "/")
        assert seen[-1] == ("/e", "Basic dTpwQA==")
    assert (tmp_path / "a").read_text() == "content"
