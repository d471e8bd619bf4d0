"""Plants marked secrets on the paths to errors and logs, and checks that none comes out."""

import asyncio
import contextlib
import logging
import string
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from common.config import HttpProxyConfig, load_config
from common.crypto import tls
from common.errors import Invalid, ShoalError
from common.log import KeyValueFormatter
from common.model import task_template
from common.redaction import redact_credentials
from common.wire import rpc
from manager.ca import external
from worker.builder import git_source, http_source
from worker.images.registry import registry_client
from worker.images.registry.registry_client import HttpSessions, RegistryConnection
from worker.images.registry.registry_hosts import RegistryHost
from worker.logdrivers.driver import parse_endpoint
from worker.volumes import local_driver_options

MARK = "s3cr3t"
LONG = MARK * 60  # longer than what errors show of a URL


def in_log(error: BaseException) -> str:
    """Return a log line with `error` in each place: message, field, and trace with all causes."""
    fields = {"msg": "failed: %s", "args": (error,), "reason": error, "levelname": "ERROR"}
    record = logging.makeLogRecord(fields | {"exc_info": (type(error), error, None)})
    return KeyValueFormatter().format(record)


def assert_hidden(caught: pytest.ExceptionInfo[ShoalError]) -> None:
    assert MARK not in str(caught.value)
    assert MARK not in in_log(caught.value)


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("403, url='http://alice:s3cr3t@proxy:3128'", "403, url='http://xxxxx@proxy:3128'"),
        ("https://s3cr3t@example.org/a.git failed", "https://xxxxx@example.org/a.git failed"),
        ("https://cdn/b?Expires=1&Sig=s3cr3t: 403", "https://cdn/b?Expires=xxxxx&Sig=xxxxx: 403"),
        ("http://a/x,http://u:s3cr3t@b/y", "http://a/x,http://xxxxx@b/y"),
        ("user=a,password=s3,,cr3t,vers=3", "user=a,password=xxxxx,vers=3"),
        ("SWMTKN-1-0123456789-s3cr3t is wrong", "SWMTKN-1-xxxxx is wrong"),
        ("SWMKEY-1-s3cr3t+/abc BACKUPKEY-1-s3cr3t+/abc", "SWMKEY-1-xxxxx BACKUPKEY-1-xxxxx"),
        ("https://alice:s3cr3t/@example.org/a", "https://xxxxx@example.org/a"),
        ("must be sftp://USER@HOST:PORT/PATH", None),
        ("use tcp://HOST:PORT or unix:///PATH", None),
        ("cannot reach https://[::1]:5000/v2/: ask admin@example.org", None),
        ("http://npm:4873/@scope/x docker-image://alpine:3@sha256:abc", None),
        ("not a join token (SWMTKN-1-…)", None),
    ],
)
def test_credentials_are_hidden_and_the_rest_stays(text: str, shown: str | None) -> None:
    assert redact_credentials(text) == (shown or text)


_NOISE = st.text(string.ascii_letters + string.digits + "!#$%&'()*+,-.:;=?[]~/", max_size=8)


@given(_NOISE, _NOISE, st.sampled_from(["", "@", " ", "/"]))
def test_passwords_with_unescaped_characters_are_hidden(before: str, after: str, odd: str) -> None:
    password = f"p{before}{odd}{MARK}{after}x".replace("://", ":")
    shown = redact_credentials(
        f"cannot download https://alice:{password}@example.org/file: refused"
    )
    assert MARK not in shown
    assert shown.endswith("@example.org/file: refused")
    assert redact_credentials(shown) == shown


@contextlib.asynccontextmanager
async def refusing_server() -> AsyncIterator[str]:
    """Yield the address of a server, or a proxy, that answers everything with 403."""

    async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 403 Forbidden\r\nContent-Length: 0\r\n\r\n")
        writer.close()

    async with await asyncio.start_server(refuse, "127.0.0.1", 0) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"


@pytest.mark.real_time
async def test_the_password_of_a_proxy_is_in_no_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(registry_client, "_FIRST_PAUSE_S", 0)

    async def pull() -> None:
        host = RegistryHost(name="registry.test", bases=("https://registry.test",))
        async with RegistryConnection(web, host, (), None).request("GET", "/v2/"):
            pass

    client = rpc.Client(tls.unverified_context())
    async with refusing_server() as address:
        proxies = HttpProxyConfig(https=f"http://alice:{MARK}@{address}")
        web = HttpSessions(proxies)
        for attempt in (
            pull(),
            http_source.download("https://files.test/a", tmp_path, "", "/a", proxies),
            external.make_http_post(client, proxies)("https://authority.test/sign", {}),
        ):
            with pytest.raises(ShoalError, match="403") as caught:
                await attempt
            assert_hidden(caught)
    await web.close()
    await client.close()


@pytest.mark.real_time
@pytest.mark.parametrize(
    "url",
    [
        f"http://alice:{MARK}@ADDRESS/file",
        f"http://ADDRESS/file?token={MARK}",
        f"http://alice:{MARK}@ADDRESS:no-port/file",
        f"http://alice:{MARK}/x@ADDRESS/file",
        f"http://alice:{LONG}@ADDRESS:no-port/file",
    ],
    ids=range(5),
)
async def test_the_credentials_of_a_download_are_in_no_error(url: str) -> None:
    async with refusing_server() as address:
        with pytest.raises(ShoalError) as caught:
            await anext(http_source.stream_url(url.replace("ADDRESS", address)))
    assert_hidden(caught)


def _expand_with_secret(text: str) -> None:
    task_template.expand(text, task_template.TemplateContext({}, {}, {"secret": {"key": MARK}}))


def _check_secret(text: str) -> None:
    task_template.check(text, calls=True, is_secret=True)


def _log_address(text: str) -> None:
    parse_endpoint("syslog-address", text, ("tcp",))


def _mirror(url: str) -> None:
    load_config(None, {"registry_mirrors": {"docker.io": [url]}})


def _cifs(words: str) -> None:
    local_driver_options.parse_mount_spec({"type": "cifs", "device": "//nas/share", "o": words})


@pytest.mark.parametrize(
    ("refuse", "text"),
    [
        (_log_address, f"http://alice:{MARK}@logs:514"),
        (_log_address, f"alice:{MARK}@logs:514"),
        (git_source.parse_git_url, f"https://alice:{MARK}@example.org/a.git?nope=1"),
        (git_source.parse_git_url, f"https://{LONG}@example.org/a.git?nope=1"),
        (_mirror, f"https://alice:{MARK}@mirror/no/path?x"),
        (_cifs, f"password={MARK}\n"),
        (_cifs, f"password={MARK * 1000}"),
        (_check_secret, f"{{{{{MARK}"),
        (_check_secret, f"{{{{{MARK}}}}}"),
        (_check_secret, f"{{{{.{MARK}}}}}"),
        (_expand_with_secret, '{{$key := secret "key"}}{{$key.Field}}'),
        (_expand_with_secret, '{{secret (secret "key")}}'),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_refused_input_is_not_repeated_with_its_secret(refuse, text: str) -> None:
    with pytest.raises(Invalid) as caught:
        refuse(text)
    assert_hidden(caught)
