"""Checks out git repositories for builds, from a git server on this machine."""

import asyncio
import base64
import contextlib
import os
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from aiohttp import test_utils, web

from common.config import HttpProxyConfig
from common.errors import Invalid, Unavailable
from tests.support.ports import free_port
from worker.builder.build_request import BuildRequest, StaticAuthSession
from worker.builder.copy_sources import select_sources
from worker.builder.git_source import GitSource, check_out
from worker.builder.stage_builder import StageBuilder
from worker.builder.temp_directory import BuildTempDir
from worker.dockerfile.instructions import Copy

_AUTHOR = {
    f"GIT_{who}_{what}": "test" for who in ("AUTHOR", "COMMITTER") for what in ("NAME", "EMAIL")
}


class Server:
    """A git server with one repository. `commits`: ids of its two commits, the older one first."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.port = free_port()
        self._git("init", "--quiet", "--initial-branch=main")
        self.commits = [self._commit("1"), self._commit("2")]
        self._git("branch", "other", self.commits[0])

    def _commit(self, text: str) -> str:
        (self.directory / "part").mkdir(exist_ok=True)
        (self.directory / "part/file").write_text(text)
        (self.directory / "out").unlink(missing_ok=True)
        (self.directory / "out").symlink_to("/etc")
        self._git("add", ".")
        self._git("commit", "--quiet", "-m", text)
        return self._git("rev-parse", "HEAD")

    def _git(self, *words: str) -> str:
        command = ["git", "-C", str(self.directory), *words]
        return subprocess.run(
            command, env=os.environ | _AUTHOR, check=True, capture_output=True, text=True
        ).stdout.strip()

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        program = await asyncio.create_subprocess_exec(
            "git", "daemon", "--listen=127.0.0.1", f"--port={self.port}", "--export-all",
            "--informative-errors", f"--base-path={self.directory.parent}",
            env=os.environ | {"GIT_CONFIG_COUNT": "1", "GIT_CONFIG_KEY_0": "safe.directory",
                              "GIT_CONFIG_VALUE_0": "*"},
            start_new_session=True,
        )  # fmt: skip
        try:
            while True:
                with contextlib.suppress(ConnectionRefusedError):
                    _, writer = await asyncio.open_connection("127.0.0.1", self.port)
                    writer.close()
                    break
                await asyncio.sleep(0.01)
            yield
        finally:
            os.killpg(program.pid, 9)
            await program.wait()

    def at(self, ref: str = "", directory: str = "") -> GitSource:
        return GitSource(f"git://127.0.0.1:{self.port}/{self.directory.name}", ref, directory)


async def test_the_requested_branch_commit_or_directory_is_checked_out(tmp_path: Path) -> None:
    (tmp_path / "repository").mkdir()
    server = Server(tmp_path / "repository")
    first, second = server.commits
    count = 0

    async def got(wanted: GitSource, *, keep_git: bool = False) -> Path:
        nonlocal count
        count += 1
        (into := tmp_path / str(count)).mkdir()
        return await check_out(wanted.with_add_flags("", keep_git), into, StaticAuthSession())

    async with server.running():
        for ref, text in (
            ("", "2"), ("main", "2"), ("other", "1"), (first, "1"), (first[:9], "1"), (second, "2"),
        ):  # fmt: skip
            whole = await got(server.at(ref))
            assert (whole / "part/file").read_text() == text
            assert not (whole / ".git").exists()
        assert [path.name for path in (await got(server.at("main", "part"))).iterdir()] == ["file"]
        assert (await got(server.at(), keep_git=True) / ".git").exists()
        for directory in ("none", "../..", "out", "part/file"):
            with pytest.raises(Invalid, match="not a directory of the repository"):
                await got(server.at("main", directory))
        with pytest.raises(Invalid, match="'nothing' is not a branch, tag or commit"):
            await got(server.at("nothing"))
    with pytest.raises(Unavailable, match="git fetch"):
        await got(server.at())


async def test_a_checkout_has_its_tag_and_can_be_read_by_all_users(tmp_path: Path) -> None:
    (tmp_path / "repository").mkdir()
    (into := tmp_path / "into").mkdir(mode=0o700)
    server = Server(tmp_path / "repository")
    server._git("tag", "v1")
    async with server.running():
        await check_out(server.at("v1").with_add_flags("", True), into, StaticAuthSession())
    assert ((into / ".git/refs/tags/v1").exists(), into.stat().st_mode & 0o777) == (True, 0o755)


async def test_the_login_in_a_url_is_used_but_not_stored(tmp_path: Path) -> None:
    (tmp_path / "repository").mkdir()
    (into := tmp_path / "into").mkdir()
    server = Server(tmp_path / "repository")
    server._git("update-server-info")

    async def serve(request: web.BaseRequest) -> web.StreamResponse:
        if (
            request.headers.get("Authorization")
            != f"Basic {base64.b64encode(b'me:s3cret@').decode()}"
        ):
            return web.Response(status=401, headers={"WWW-Authenticate": 'Basic realm="git"'})
        return web.FileResponse(server.directory / request.path.lstrip("/"))

    async with test_utils.RawTestServer(serve) as http:
        wanted = GitSource(f"http://me:s3cret%40@127.0.0.1:{http.port}/.git", keep_git=True)
        await check_out(wanted, into, StaticAuthSession())
    assert (into / "part/file").read_text() == "2"
    files = [path for path in (into / ".git").rglob("*") if path.is_file()]
    assert [path.name for path in files if b"s3cret" in path.read_bytes()] == []


async def test_a_checkout_with_its_git_directory_is_cached_until_the_next_commit(
    tmp_path: Path,
) -> None:
    (tmp_path / "repository").mkdir()
    server = Server(tmp_path / "repository")
    do = Copy((server.at().url,), "/code", add=True, keep_git=True)
    images = SimpleNamespace(http_proxies=HttpProxyConfig())
    shared = SimpleNamespace(
        images=images, request=BuildRequest(), workspace=BuildTempDir(tmp_path)
    )
    stage: Any = SimpleNamespace(_shared=shared)

    async def key() -> str:
        async with contextlib.AsyncExitStack() as stack:
            return select_sources(
                -1, do, await StageBuilder._downloads(stage, do, do.target, stack)
            )[1]

    async with server.running():
        first = await key()
        assert await key() == first
        server._git("commit", "--allow-empty", "-m", "3")
        assert await key() != first
