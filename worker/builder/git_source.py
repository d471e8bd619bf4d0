"""Checks out git repositories for builds, with this node's `git` program."""

import asyncio
import contextlib
import os
import re
import shutil
from collections.abc import Mapping
from pathlib import Path
from urllib.parse import parse_qsl

import msgspec

from common.asyncio_tasks import run_in_thread_shielded
from common.config import HttpProxyConfig
from common.docker import value_syntax
from common.errors import Invalid, NotSupported, Unavailable
from common.wire.http_proxies import proxy_environment
from worker.builder.build_request import BuildSession
from worker.builder.source_auth_headers import git_auth_header

TOKEN = "GIT_AUTH_TOKEN"  # name of the client's secret with a token for private repositories
_GIT = re.compile(r"(?:git://|github\.com/)\S+|https?://[^?#\s]+\.git(?:[?#]\S*)?")
_LOGIN = re.compile(r"^(https?://)[^/]*@([^/]*/)")
_GITHUB = "https://github.com/"
_KEEP_TAG = "--refmap=+refs/tags/*:refs/tags/*"  # for `git describe` in a RUN
_SSH = ("ssh://", "git@")
_NO_PROXIES = HttpProxyConfig()
_SILENT_S = 60
_COMMIT = re.compile(r"[0-9a-fA-F]{7,64}")
_YES_OR_NO = ("keep-git-dir", "submodules")
_QUERIES = ("ref", "tag", "branch", "subdir", "checksum", "commit", *_YES_OR_NO)
# These words in git's error message can mean that the server cannot send a single commit, or that
# it needs the commit's full id. So all branches are fetched.
_ONLY_ALL = re.compile(r"shallow|remote ref|not our ref|unadvertised")


class GitSource(msgspec.Struct, frozen=True):
    """The address of a git repository, and what a build needs from it.

    `ref`: a branch, tag or commit; "" for the default branch. `directory`: the needed directory; ""
    for all. `checksum`: the expected beginning of the commit's id. `keep_git`: keep the directory
    .git.
    """

    url: str
    ref: str = ""
    directory: str = ""
    checksum: str = ""
    keep_git: bool = False
    submodules: bool = True

    def with_add_flags(self, checksum: str, keep_git: bool) -> "GitSource":
        """Return the address with the values of ADD's flags --checksum and --keep-git-dir.

        Raises Invalid.
        """
        if checksum and self.checksum and checksum != self.checksum:
            raise Invalid(f"checksum mismatch {checksum!r} != {self.checksum!r}")
        checksum = checksum or self.checksum
        _check_commit(checksum)
        return msgspec.structs.replace(
            self,
            ref=self.ref or checksum,
            checksum=checksum,
            keep_git=self.keep_git or keep_git,
        )


def parse_git_url(text: str) -> GitSource | None:
    """Parse a repository's address: URL#REF:DIRECTORY or URL?ref=REF&subdir=DIRECTORY.

    Return None for other addresses. Raises Invalid, and NotSupported for SSH.
    """
    if text.startswith(_SSH):
        raise NotSupported(
            f"{text[:200]}: git repositories are not read by SSH; use https:// and the "
            f"secret {TOKEN}"
        )
    if not _GIT.fullmatch(text):
        return None
    address, _, part = text.partition("#")
    url, _, query = address.partition("?")
    ref, _, directory = part.partition(":")
    found = _queried(GitSource(url if "://" in url else f"https://{url}", ref, directory), query)
    if found.ref.startswith("-"):
        raise Invalid(f"{found.ref[:200]!r} is not a branch, tag or commit")
    return found


def _queried(plain: GitSource, query: str) -> GitSource:
    """Return `plain` with the options in `query`, the part of the address after the question mark.

    Raises Invalid.
    """
    given = dict[str, str]()
    for name, value in parse_qsl(query, keep_blank_values=True):
        name = "checksum" if name == "commit" else name
        if name not in _QUERIES:
            raise Invalid(f"unexpected query {name!r} in {plain.url[:200]}: use {_QUERIES}")
        if name in given:
            raise Invalid(f"query {name!r} in {plain.url[:200]} has multiple values")
        if name not in _YES_OR_NO and not value:
            raise Invalid(f"query {name!r} in {plain.url[:200]} has no value")
        if name in _YES_OR_NO and value and value_syntax.parse_bool(value) is None:
            raise Invalid(f"invalid {name} value: {value[:80]!r}: use true or false")
        given[name] = value
    refs = [plain.ref, given.get("ref", "")]
    refs += [
        f"{kind}{given[name].removeprefix(kind)}"
        for name, kind in (("tag", "refs/tags/"), ("branch", "refs/heads/"))
        if name in given
    ]
    return GitSource(
        plain.url,
        _only(refs, "ref"),
        _only([plain.directory, given.get("subdir", "")], "subdir"),
        given.get("checksum", ""),
        value_syntax.parse_bool(given.get("keep-git-dir", "false")) is not False,
        value_syntax.parse_bool(given.get("submodules", "true")) is not False,
    ).with_add_flags("", keep_git=False)


def _only(values: list[str], what: str) -> str:
    """Return the value in `values` that is not empty, or "" if all are empty.

    Raises Invalid if there are two different values.
    """
    found = list(dict.fromkeys(filter(None, values)))
    if len(found) > 1:
        raise Invalid(f"{what} conflicts: {found[0][:200]!r} vs {found[1][:200]!r}")
    return found[0] if found else ""


def _check_commit(checksum: str) -> None:
    if checksum and not _COMMIT.fullmatch(checksum):
        raise Invalid(
            f"checksum {checksum[:80]!r} is not a commit: give 7 to 64 hexadecimal digits"
        )


async def check_out(
    wanted: GitSource, into: Path, client: BuildSession, proxies: HttpProxyConfig = _NO_PROXIES
) -> Path:
    """Check a repository out into the empty directory `into`, and return the wanted directory.

    Raises Invalid, Unavailable.
    """
    git = _Git(into, await git_environment(wanted, client) | proxy_environment(proxies))
    await git.run("init", "--quiet")
    await git.run("remote", "add", "origin", _LOGIN.sub(r"\1\2", wanted.url))
    ref = wanted.ref or "HEAD"
    try:
        await git.run("fetch", "--quiet", "--depth=1", _KEEP_TAG, "origin", ref)
    except Unavailable as error:
        # matches text: git's
        if not _ONLY_ALL.search(str(error)):
            raise
        everything = ("+refs/heads/*:refs/remotes/origin/*", "+HEAD:refs/remotes/origin/HEAD")
        await git.run("fetch", "--quiet", "--tags", "origin", *everything)
        await git.check_out_any(ref)
    else:
        await git.run("checkout", "--quiet", "--detach", "FETCH_HEAD")
    if wanted.checksum:
        commit = (await git.run("rev-parse", "HEAD")).strip()
        if not commit.startswith(wanted.checksum.lower()):
            raise Invalid(f"expected checksum to match {wanted.checksum}, got {commit}")
    if wanted.submodules and (into / ".gitmodules").exists():
        await git.run("submodule", "--quiet", "update", "--init", "--recursive", "--depth=1")
    return await run_in_thread_shielded(_part, into, wanted.directory, wanted.keep_git)


def read_revision(wanted: GitSource, directory: Path) -> str:
    """Return a text that identifies a checkout with .git, or else "". This blocks.

    The files cannot identify it, because those in .git differ with each checkout.
    """
    head = directory / ".git/HEAD"
    return f"{wanted!r} {head.read_text()}" if head.is_file() else ""


async def git_environment(wanted: GitSource, client: BuildSession) -> dict[str, str]:
    """Return the environment variables for git.

    They contain credentials for the repository if the client has any. With these variables, git
    ignores the configuration files of this machine, and never asks for a password.
    """
    env = os.environ | {
        "GIT_ALLOW_PROTOCOL": "git:http:https",
        # Without a name and an email address, git asks DNS for this machine's full name, which can
        # take 10 seconds.
        "GIT_COMMITTER_NAME": "shoal",
        "GIT_COMMITTER_EMAIL": "shoal@localhost",
        "GIT_CONFIG_GLOBAL": os.devnull,
        "GIT_CONFIG_NOSYSTEM": "1",
        "GIT_HTTP_LOW_SPEED_LIMIT": "1",
        "GIT_HTTP_LOW_SPEED_TIME": str(_SILENT_S),
        "GIT_TERMINAL_PROMPT": "0",
        "LC_ALL": "C",
    }
    config = {}  # not in the command line or in .git, where others could read the credentials
    if found := _LOGIN.match(wanted.url):
        config[f"url.{found[0]}.insteadOf"] = found[1] + found[2]
    if login := await git_auth_header(wanted.url, client):
        # As in BuildKit, a token for GitHub is also for private submodules there.
        scope = _GITHUB if wanted.url.startswith(_GITHUB) else wanted.url
        config[f"http.{scope}.extraHeader"] = f"Authorization: {login}"
    for number, (key, value) in enumerate(config.items()):
        env |= {
            "GIT_CONFIG_COUNT": str(len(config)),
            f"GIT_CONFIG_KEY_{number}": key,
            f"GIT_CONFIG_VALUE_{number}": value,
        }
    return env


class _Git:
    """Runs `git` in one directory."""

    def __init__(self, directory: Path, env: Mapping[str, str]) -> None:
        self._directory = directory
        self._env = env

    async def run(self, *words: str) -> str:
        """Run git, and return its output. Raises Unavailable with git's error message."""
        try:
            program = await asyncio.create_subprocess_exec(
                "git", "-C", str(self._directory), *words,
                env=self._env,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.PIPE,
                start_new_session=True,
            )  # fmt: skip
        except FileNotFoundError:
            raise Unavailable("git is not installed on this node: apt-get install git") from None
        try:
            said, complaint = await program.communicate()
        except asyncio.CancelledError:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(program.pid, 9)  # this also ends git's child processes
            await program.wait()
            raise
        if program.returncode:
            lines = complaint.decode(errors="replace").strip().splitlines()
            raise Unavailable(f"git {words[0]}: {lines[-1] if lines else program.returncode}")
        return said.decode(errors="replace")

    async def check_out_any(self, ref: str) -> None:
        """Check out a branch, tag or commit that was fetched. Raises Invalid."""
        for name in (f"origin/{ref.removeprefix('refs/heads/')}", ref):
            with contextlib.suppress(Unavailable):
                await self.run("checkout", "--quiet", "--detach", name, "--")
                return
        raise Invalid(f"{ref[:200]!r} is not a branch, tag or commit of the repository")


def _part(whole: Path, directory: str, keep_git: bool) -> Path:
    """Return the path of `directory` in the repository at `whole`. Raises Invalid.

    Without `keep_git`, remove the directory .git.
    """
    whole.chmod(0o755)  # a RUN of any user may mount it
    if not keep_git:
        shutil.rmtree(whole / ".git")
    part = (whole / directory.strip("/")).resolve()
    if not part.is_relative_to(whole.resolve()) or not part.is_dir():
        raise Invalid(f"{directory[:200]!r} is not a directory of the repository")
    return part
