"""Downloads files for ADD, and build contexts, from web servers."""

import contextlib
import email.utils
import hashlib
import os
from collections.abc import AsyncGenerator, AsyncIterator
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import SplitResult, quote, unquote, urljoin, urlsplit

from common.asyncio_tasks import read_in_thread, run_in_thread_shielded
from common.config import HttpProxyConfig
from common.crypto.tls import internet_client_context
from common.errors import Invalid, Unavailable, describe_error
from common.wire.http_proxies import proxy_for
from worker.builder.git_source import parse_git_url
from worker.images.store.content_store import translate_disk_full

if TYPE_CHECKING:
    import aiohttp
    from yarl import URL

_NO_PROXIES = HttpProxyConfig()
_SILENT_S = 60.0  # maximum time in seconds without new data
_MAX_REDIRECTS = 10
_CHUNK = 1024 * 1024
_ELSEWHERE = ("http://", "https://", "git://", "ssh://", "git@")


def is_url(text: str) -> bool:
    """Whether ADD has to download this source, which can also be a git repository."""
    return text.startswith(_ELSEWHERE)


def is_remote_context(text: str) -> bool:
    """Whether `text` is an address from which to download a build context.

    Raises Invalid, NotSupported.
    """
    return parse_git_url(text) is not None or text.startswith(("http://", "https://"))


async def download(
    url: str,
    directory: Path,
    checksum: str,
    target: str,
    proxies: HttpProxyConfig = _NO_PROXIES,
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
        with translate_disk_full(directory), path.open("wb") as out:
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


async def stream_url(
    url: str, proxies: HttpProxyConfig = _NO_PROXIES
) -> AsyncGenerator[bytes, None]:
    """Yield the content at a URL. Raises Invalid, Unavailable."""
    async with _answer(url, proxies) as answer:
        async for chunk in answer.content.iter_chunked(_CHUNK):
            yield chunk


@contextlib.asynccontextmanager
async def _answer(
    url: str, proxies: HttpProxyConfig, login: str = ""
) -> "AsyncIterator[aiohttp.ClientResponse]":
    import aiohttp  # imported on first use, to save memory

    timeout = aiohttp.ClientTimeout(total=None, connect=_SILENT_S, sock_read=_SILENT_S)
    context = await read_in_thread(internet_client_context)
    place = _exact(url)
    try:
        async with aiohttp.ClientSession(timeout=timeout) as session:
            # aiohttp itself would encode each new URL again, and keep the proxy of the first one.
            for _ in range(_MAX_REDIRECTS + 1):
                proxy = proxy_for(_parsed(str(place)), proxies)
                headers = {"Authorization": login} if login and not place.user else {}
                async with session.get(
                    place, ssl=context, proxy=proxy, headers=headers, allow_redirects=False
                ) as answer:
                    if answer.status < 300:
                        yield answer
                        return
                    if answer.status >= 400 or "Location" not in answer.headers:
                        raise Invalid(
                            f"failed to GET {url} with status {answer.status} {answer.reason}"
                        )
                    old, place = place, _exact(answer.headers["Location"], str(place))
                if (place.scheme, place.host, place.port) != (old.scheme, old.host, old.port):
                    login = ""
                elif not place.user:
                    place = place.with_user(old.user).with_password(old.password)
    except (aiohttp.ClientError, TimeoutError) as error:
        raise Unavailable(f"cannot download {url}: {describe_error(error)}") from error
    raise Unavailable(f"cannot download {url}: more than {_MAX_REDIRECTS} redirects")


def _exact(url: str, base: str = "") -> "URL":
    """Return `url` with its escapes unchanged, as a signature may cover them. Raises Invalid."""
    from yarl import URL

    try:
        parts = urlsplit(urljoin(base, url))
        host = URL(f"{parts.scheme}://{parts.netloc}")
        rest = parts.path + (f"?{parts.query}" if parts.query else "")
        rest = quote(rest, safe="%/?:@!$&'()*+,;=[]", errors="surrogateescape")
        return URL(str(host).rstrip("/") + rest, encoded=True)
    except ValueError as error:
        raise Invalid(f"{url[:200]}: {error}") from None  # it may quote a password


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
