"""Downloads files for ADD, and build contexts, from web servers."""

import contextlib
import email.utils
import hashlib
import os
from collections.abc import AsyncGenerator, AsyncIterator
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import SplitResult, unquote, urlsplit

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.config import Proxies
from common.crypto.tls import public_client_context
from common.errors import Invalid, Unavailable, describe
from common.wire.proxies import proxy_for
from worker.builder.git_source import repository
from worker.images.store.content_store import full_disk

if TYPE_CHECKING:
    import aiohttp

_NO_PROXIES = Proxies()
_SILENT_S = 60.0  # maximum time in seconds without new data
_CHUNK = 1024 * 1024
_ELSEWHERE = ("http://", "https://", "git://", "ssh://", "git@")


def is_url(text: str) -> bool:
    """Whether ADD has to download this source, which can also be a git repository."""
    return text.startswith(_ELSEWHERE)


def is_remote(text: str) -> bool:
    """Whether `text` is an address from which to download a build context.

    Raises Invalid, NotSupported.
    """
    return repository(text) is not None or text.startswith(("http://", "https://"))


async def download(
    url: str,
    directory: Path,
    checksum: str,
    target: str,
    proxies: Proxies = _NO_PROXIES,
    login: str = "",
) -> str:
    """Download a file into `directory`, and return its name.

    The file gets the modification time that the server reports, or else 1970. `login`: the
    Authorization header. `target`: the file's path in the image. If this path ends with a slash,
    the URL must contain the file's name.

    Raises Unavailable. Raises Invalid if the URL is malformed or lacks the name, if the server
    answers with an error, or if the file does not match `checksum`.
    """
    name = unquote(_parsed(url).path).rpartition("/")[2]
    if name in ("", ".", "..") or "/" in name or "\0" in name:
        if target.endswith("/"):
            raise Invalid(f"cannot determine filename for source {url}")
        name = "__unnamed__"
    path, total = directory / name, hashlib.sha256()
    async with _answer(url, proxies, login) as answer:
        with full_disk(directory), path.open("wb") as out:
            async for chunk in answer.content.iter_chunked(_CHUNK):
                total.update(chunk)
                await run_in_thread_shielded(out.write, chunk)
        modified = answer.headers.get("Last-Modified", "")
    digest = f"sha256:{total.hexdigest()}"
    if checksum and checksum != digest:
        raise Invalid(f"digest mismatch {digest}: {checksum}")
    path.chmod(0o600)
    os.utime(path, (_seconds(modified),) * 2)
    return name


async def content(url: str, proxies: Proxies = _NO_PROXIES) -> AsyncGenerator[bytes, None]:
    """Yield the content at a URL. Raises Invalid, Unavailable."""
    async with _answer(url, proxies) as answer:
        async for chunk in answer.content.iter_chunked(_CHUNK):
            yield chunk


@contextlib.asynccontextmanager
async def _answer(
    url: str, proxies: Proxies, login: str = ""
) -> "AsyncIterator[aiohttp.ClientResponse]":
    import aiohttp  # imported on first use, to save memory

    timeout = aiohttp.ClientTimeout(total=None, connect=_SILENT_S, sock_read=_SILENT_S)
    context = await read_in_thread(public_client_context)
    proxy, headers = proxy_for(_parsed(url), proxies), {"Authorization": login} if login else {}
    try:
        async with (
            aiohttp.ClientSession(timeout=timeout) as session,
            session.get(url, ssl=context, proxy=proxy, headers=headers) as answer,
        ):
            if answer.status >= 400:
                raise Invalid(f"failed to GET {url} with status {answer.status} {answer.reason}")
            yield answer
    except (aiohttp.ClientError, TimeoutError) as error:
        raise Unavailable(f"cannot download {url}: {describe(error)}") from error


def _parsed(url: str) -> SplitResult:
    """Return the parts of a URL. Raises Invalid if its host or port is invalid."""
    try:
        parts = urlsplit(url)
        parts.port  # noqa: B018  raises ValueError
    except ValueError as error:
        raise Invalid(f"{url[:200]}: {error}") from error
    return parts


def _seconds(modified: str) -> float:
    try:
        return email.utils.parsedate_to_datetime(modified).timestamp()
    except (ValueError, TypeError, OverflowError):
        return 0.0
