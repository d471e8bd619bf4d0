"""Downloads files from web servers for builds."""

import functools
import gzip
import http.server
import os
import tarfile
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest
import zstandard

from common.errors import Invalid
from worker.builder.context import Context, dockerfile
from worker.builder.http_source import content
from worker.builder.request import ClientWithLogins
from worker.builder.workspace import Workspace


@pytest.fixture
def address(tmp_path: Path) -> Iterator[str]:
    """Start a web server for the files in `tmp_path`, and return its address."""
    quiet = type("Quiet", (http.server.SimpleHTTPRequestHandler,), {"log_message": lambda *_: None})
    handler = functools.partial(quiet, directory=str(tmp_path))
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    yield f"http://127.0.0.1:{server.server_port}"
    server.shutdown()
    thread.join()
    server.server_close()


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
    context = Context(Workspace(parent), None)
    root = await context.take_remote(f"{address}/all.tgz", ClientWithLogins())
    assert sorted(os.listdir(f"/proc/self/fd/{root}")) == ["Dockerfile", "dir"]
    assert await context.root(["dir"], print_nothing, list) == root
    packed = Context(Workspace(parent), None)
    root = await packed.take_remote(f"{address}/all.tar.zst", ClientWithLogins())
    assert sorted(os.listdir(f"/proc/self/fd/{root}")) == ["Dockerfile", "dir"]
    alone = Context(Workspace(parent), None)
    assert dockerfile(await alone.take_remote(f"{address}/alone", ClientWithLogins()), "Dockerfile")
    assert (context.is_dockerfile, alone.is_dockerfile) == (False, True)
    with pytest.raises(Invalid, match=r"failed to GET .*/none with status 404"):
        await Context(Workspace(parent), None).take_remote(f"{address}/none", ClientWithLogins())
    for one in (context, packed, alone):
        one.close()
    assert b"".join([chunk async for chunk in content(f"{address}/alone")]) == b"FROM scratch"


async def print_nothing(_: str) -> None:
    pass
