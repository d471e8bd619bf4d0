import asyncio
import contextlib
import io
import logging
import select
import socket
import ssl
import threading
from collections.abc import Iterator

import pytest
import uvloop
from aiohttp import ClientConnectionResetError
from aiohttp.http_exceptions import BadHttpMessage

from common import log
from common.errors import Invalid
from tests.support.certificates import Authority


@pytest.fixture
def lines() -> Iterator[io.StringIO]:
    root = logging.getLogger()
    handlers, level = root.handlers[:], root.level
    stream = io.StringIO()
    log.setup("info", stream)
    yield stream
    root.handlers[:], root.level = handlers, level


def test_a_log_line_has_the_given_fields(lines: io.StringIO) -> None:
    with log.log_context(node="n1"):
        logging.getLogger("part").info("task failed", extra={"task": "t 1", "code": 3})
    logging.getLogger("part").debug("not asked for")
    _, _, rest = lines.getvalue().partition(" ")
    assert rest == 'level=info part=part msg="task failed" node=n1 task="t 1" code=3\n'


@pytest.mark.parametrize(
    ("value", "written"),
    [
        pytest.param("plain", "plain", id="a word"),
        pytest.param("", '""', id="nothing"),
        pytest.param('say "hi"', '"say \\"hi\\""', id="quotes"),
        pytest.param("a\nlevel=error", '"a\\nlevel=error"', id="a line that would forge another"),
        pytest.param("\x1b[31m", '"\\x1b[31m"', id="what would colour a terminal"),
    ],
)
def test_values_cannot_forge_log_lines(value: str, written: str) -> None:
    assert log.quote_log_value(value) == written


def test_data_that_is_not_http_is_logged_without_a_traceback(lines: io.StringIO) -> None:
    part = logging.getLogger("aiohttp.server")
    try:
        raise BadHttpMessage("Got more than 8190 bytes\nwhen reading")
    except BadHttpMessage:
        part.exception("Error handling request from %s", "192.0.2.7")
    try:
        raise KeyError("ours")
    except KeyError:
        part.exception("Error handling request")
    theirs, ours = lines.getvalue().splitlines()
    assert 'level=info part=aiohttp.server msg="a client sent data that is not HTTP"' in theirs
    assert "Got more than 8190 bytes when reading" in theirs
    assert "Traceback" not in theirs
    assert "level=error" in ours
    assert "Traceback" in ours


def test_data_that_is_not_http_is_no_warning(lines: io.StringIO) -> None:
    log.setup("warning", lines)
    try:
        raise BadHttpMessage("no HTTP")
    except BadHttpMessage:
        logging.getLogger("aiohttp.server").exception("Error handling request")
    assert lines.getvalue() == ""


def test_an_unknown_log_level_is_refused() -> None:
    with pytest.raises(Invalid, match="'loud' is not one of debug"):
        log.setup("loud")


def test_a_client_that_disconnects_is_logged_without_a_traceback(lines: io.StringIO) -> None:
    error = ClientConnectionResetError("Cannot write to closing transport")
    logging.getLogger("aiohttp.server").exception("Error handling request", exc_info=error)
    assert lines.getvalue().endswith(
        'level=info part=aiohttp.server msg="a connection ended during a request" '
        'reason="Cannot write to closing transport"\n'
    )


def test_a_handshake_that_times_out_in_a_stalled_process_leaves_no_traceback(lines, tmp_path):
    made = Authority().issue(tmp_path / "made", "x")
    server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    server.load_cert_chain(made / "cert.pem", made / "key.pem")
    client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    client.check_hostname, client.verify_mode = False, ssl.CERT_NONE

    def serve() -> None:
        with contextlib.suppress(OSError):
            server.wrap_socket(listening.accept()[0], server_side=True).close()

    async def connect() -> None:
        own = socket.create_connection(listening.getsockname())
        work = asyncio.get_running_loop().create_connection(
            asyncio.Protocol, sock=own, ssl=client, server_hostname="x"
        )
        connecting = asyncio.get_running_loop().create_task(work)
        for _ in range(2):  # until the ClientHello is sent
            await asyncio.sleep(0)
        assert select.select([own], [], [], 60)[0]  # the loop stalls until the server has replied
        connecting.cancel()
        await asyncio.wait([connecting])

    with socket.create_server(("127.0.0.1", 0)) as listening:
        serving = threading.Thread(target=serve)
        serving.start()
        uvloop.run(connect())
        serving.join()
    assert "Traceback" not in lines.getvalue()
