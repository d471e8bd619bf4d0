"""Tests connections to servers whose certificates were created as in Docker's instructions."""

import asyncio
import ssl
import sys
from pathlib import Path

import pytest

from common.config import HttpProxyConfig
from common.crypto import tls
from tests.support.certificates import Authority
from worker.builder.http_source import download
from worker.images.registry.registry_client import HttpSessions

_ANSWER = b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\nConnection: close\r\n\r\nhi"


async def test_servers_with_certificates_of_local_cas_are_trusted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """CAs that this machine trusts are accepted for registries and downloads of builds.

    Python 3.13 refuses some of them by default.
    """
    made = Authority().issue(tmp_path / "made", "x")
    monkeypatch.setenv("SSL_CERT_FILE", str(made / "ca.pem"))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(made / "cert.pem", made / "key.pem")

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(_ANSWER)
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0, ssl=context) as server:
        url = f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}/file"
        web = HttpSessions(HttpProxyConfig())
        try:
            async with web.trusted.get(url) as answer:
                assert await answer.read() == b"hi"
        finally:
            await web.close()
        assert await download(url, tmp_path, "", "/") == "file"


@pytest.mark.parametrize(
    ("default", "variable", "takes_machines"),
    [
        ("conda/ssl/cert.pem", "", True),
        ("conda/ssl/cert.pem", "SSL_CERT_DIR", False),
        ("x", "", False),
    ],
)
def test_the_machines_authorities_replace_those_of_conda(
    tmp_path, monkeypatch, default, variable, takes_machines
):
    made = Authority().issue(tmp_path / "made", "x")
    (empty := tmp_path / "empty.pem").touch()
    paths = ssl.get_default_verify_paths()._replace(openssl_cafile=str(tmp_path / default))
    monkeypatch.setattr(ssl, "get_default_verify_paths", lambda: paths)
    monkeypatch.setattr(sys, "base_prefix", str(tmp_path / "conda"))
    monkeypatch.setattr(tls, "AUTHORITY_FILES", ("/missing", str(empty), str(made / "ca.pem")))
    for name in ("SSL_CERT_FILE", "SSL_CERT_DIR"):
        monkeypatch.delenv(name, raising=False)
    if variable:
        monkeypatch.setenv(variable, str(tmp_path))
    root = ssl.PEM_cert_to_DER_cert((made / "ca.pem").read_text())
    assert (root in tls.internet_client_context().get_ca_certs(binary_form=True)) is takes_machines
