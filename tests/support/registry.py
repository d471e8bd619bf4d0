"""Runs Debian's docker-registry on loopback, and pushes images to it."""

import base64
import contextlib
import gzip
import hashlib
import http.server
import io
import json
import shutil
import ssl
import subprocess
import tarfile
import threading
import time
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from common.crypto.tls import internet_client_context
from tests.support.certificates import Authority
from tests.support.ports import free_port

BINARY = shutil.which("docker-registry")
USER, PASSWORD = "someone", "secret"
_HTPASSWD = f"{USER}:$2y$05$abcdefghijklmnopqrstuuOQiyCxlgf/oeuTqixKmWdcYUh4Hjl0a\n"
MANIFEST = "application/vnd.oci.image.manifest.v1+json"
_SERVICE, _ISSUER = "test registry", "test tokens"
INDEX = "application/vnd.oci.image.index.v1+json"


def digest(data: bytes) -> str:
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


def layer(files: Mapping[str, bytes], mode: int = 0o644) -> bytes:
    """Return an uncompressed tar archive with these files."""
    out = io.BytesIO()
    with tarfile.open(fileobj=out, mode="w") as tar:
        for name, data in files.items():
            info = tarfile.TarInfo(name)
            info.size = len(data)
            info.mode = mode
            tar.addfile(info, io.BytesIO(data))
    return out.getvalue()


class TestImage:
    """An image in memory: its configuration, blobs by digest, and manifest."""

    __test__ = False

    def __init__(self, *layers: bytes, architecture: str = "amd64", **config: Any) -> None:
        packed = [gzip.compress(data, 1, mtime=0) for data in layers]
        image = {
            "architecture": architecture,
            "os": "linux",
            "created": "2024-05-06T07:08:09.123456789Z",
            "config": config,
            "rootfs": {"type": "layers", "diff_ids": [digest(data) for data in layers]},
        }
        self.config = json.dumps(image).encode()
        self.blobs = {digest(data): data for data in (self.config, *packed)}
        self.id = digest(self.config)
        self.layers = [digest(data) for data in packed]
        self.manifest = json.dumps(
            {
                "schemaVersion": 2,
                "mediaType": MANIFEST,
                "config": self._points("config.v1+json", self.config),
                "layers": [self._points("layer.v1.tar+gzip", data) for data in packed],
            }
        ).encode()

    def _points(self, kind: str, data: bytes) -> dict[str, Any]:
        media_type = f"application/vnd.oci.image.{kind}"
        return {"mediaType": media_type, "digest": digest(data), "size": len(data)}


def index(*images: tuple[TestImage, str]) -> bytes:
    """Return an index that lists images with their architectures."""
    manifests = [
        {
            "mediaType": MANIFEST,
            "digest": digest(image.manifest),
            "size": len(image.manifest),
            "platform": {"os": "linux", "architecture": architecture},
        }
        for image, architecture in images
    ]
    whole = {"schemaVersion": 2, "mediaType": INDEX, "manifests": manifests}
    return json.dumps(whole).encode()


class Registry:
    """A running registry at `host`. `ca`: its CA's certificate, if it uses TLS."""

    def __init__(self, host: str, password: str = "", ca: Path | None = None) -> None:
        self.host = host
        self.ca = ca
        self._password = password

    def push(self, image: TestImage, repository: str, reference: str) -> None:
        """Push the blobs and the manifest of an image. `reference` is a tag or a digest."""
        for name, data in image.blobs.items():
            place = self.request("POST", f"/v2/{repository}/blobs/uploads/").headers["Location"]
            mark = "&" if "?" in place else "?"
            self.request("PUT", f"{place}{mark}digest={name}", data, "application/octet-stream")
        self.put_manifest(repository, reference, image.manifest, MANIFEST)

    def put_manifest(self, repository: str, reference: str, data: bytes, kind: str) -> None:
        self.request("PUT", f"/v2/{repository}/manifests/{reference}", data, kind)

    def manifest(self, repository: str, reference: str) -> dict[str, Any]:
        request = self.request("GET", f"/v2/{repository}/manifests/{reference}", accept=MANIFEST)
        found: dict[str, Any] = json.loads(request.read())
        return found

    def request(
        self, method: str, target: str, data: bytes = b"", kind: str = "", accept: str = ""
    ) -> Any:
        scheme = "https" if self.ca else "http"
        url = target if target.startswith("http") else f"{scheme}://{self.host}{target}"
        request = urllib.request.Request(url, data=data or None, method=method)
        if data or method in ("POST", "PUT"):
            request.data = data
        if kind:
            request.add_header("Content-Type", kind)
        if accept:
            request.add_header("Accept", accept)
        if self._password:
            pair = base64.b64encode(f"{USER}:{self._password}".encode()).decode()
            request.add_header("Authorization", f"Basic {pair}")
        handlers: list[urllib.request.BaseHandler] = [urllib.request.ProxyHandler({})]
        if self.ca:
            context = internet_client_context(str(self.ca))
            handlers.append(urllib.request.HTTPSHandler(context=context))
        return urllib.request.build_opener(*handlers).open(request, timeout=10)


@contextlib.contextmanager
def running(
    directory: Path, *, password: bool = False, tokens: "TokenServer | None" = None, port: int = 0
) -> Iterator[Registry]:
    """Run a registry with its data under `directory` until the block ends.

    With `tokens`, the registry uses TLS, and clients need a token from this server.
    """
    assert BINARY is not None
    host = f"127.0.0.1:{port or free_port()}"
    config: dict[str, Any] = {
        "version": 0.1,
        "log": {"level": "error", "accesslog": {"disabled": True}},
        "storage": {"filesystem": {"rootdirectory": str(directory / "data")}},
        "http": {"addr": host, "secret": "x"},
    }
    if password:
        (directory / "htpasswd").write_text(_HTPASSWD)
        config["auth"] = {"htpasswd": {"realm": "test", "path": str(directory / "htpasswd")}}
    if tokens is not None:
        certificate, key = str(tokens.certificate), str(tokens.key)
        config["http"]["tls"] = {"certificate": certificate, "key": key}
        service = {"realm": tokens.realm, "service": _SERVICE, "issuer": _ISSUER}
        config["auth"] = {"token": {**service, "rootcertbundle": str(tokens.ca)}}
    (directory / "config.yml").write_text(json.dumps(config))
    with (directory / "registry.log").open("wb") as log:
        process = subprocess.Popen(
            [BINARY, "serve", str(directory / "config.yml")], stdout=log, stderr=log
        )
    try:
        ca = tokens.ca if tokens else None
        registry = Registry(host, PASSWORD if password else "", ca)
        _wait(registry, process, directory / "registry.log")
        yield registry
    finally:
        process.kill()
        process.wait()


def _wait(registry: Registry, process: "subprocess.Popen[bytes]", log: Path) -> None:
    deadline = time.monotonic() + 20
    while True:
        try:
            registry.request("GET", "/v2/").close()
        except urllib.error.HTTPError as error:
            error.close()
            if error.code == 401:
                return
            raise
        except (urllib.error.URLError, ConnectionError) as error:
            if process.poll() is not None or time.monotonic() > deadline:
                raise AssertionError(f"no registry: {log.read_text()}") from error
            time.sleep(0.02)
        else:
            return


class TokenServer:
    """A server that gives registry tokens to clients that know the password."""

    def __init__(self, directory: Path) -> None:
        made = Authority().issue(directory / "tls", "registry")
        self.ca, self.certificate, self.key = (
            made / name for name in ("ca.pem", "cert.pem", "key.pem")
        )
        self.scopes: list[str] = []  # scopes of the requested tokens, in order
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(self.certificate, self.key)
        tokens = self

        class Handler(http.server.BaseHTTPRequestHandler):
            def do_GET(self) -> None:
                tokens.answer(self)

            def log_message(self, *_: Any) -> None:
                """Print nothing."""

        self._server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self._server.socket = context.wrap_socket(self._server.socket, server_side=True)
        self.realm = f"https://127.0.0.1:{self._server.server_address[1]}/token"
        threading.Thread(target=self._server.serve_forever, daemon=True).start()

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()

    def answer(self, request: http.server.BaseHTTPRequestHandler) -> None:
        query = urllib.parse.parse_qs(urllib.parse.urlsplit(request.path).query)
        self.scopes += query.get("scope", [])
        pair = base64.b64encode(f"{USER}:{PASSWORD}".encode()).decode()
        good = request.headers["Authorization"] == f"Basic {pair}"
        request.send_response(200 if good else 401)
        request.end_headers()
        if good:
            found = {"token": self._token(query.get("scope", [])), "refresh_token": "kept"}
            request.wfile.write(json.dumps(found).encode())

    def _token(self, scopes: list[str]) -> str:
        from cryptography import x509
        from cryptography.hazmat.primitives import hashes, serialization
        from cryptography.hazmat.primitives.asymmetric import ec, utils

        certificate = x509.load_pem_x509_certificate(self.certificate.read_bytes())
        der = certificate.public_bytes(serialization.Encoding.DER)
        head = {"typ": "JWT", "alg": "ES256", "x5c": [base64.b64encode(der).decode()]}
        now = int(time.time())
        rights = [scope.split(":") for scope in scopes]
        claims = {
            "iss": _ISSUER, "aud": _SERVICE, "sub": USER, "jti": str(now),
            "iat": now, "nbf": now - 10, "exp": now + 60,
            "access": [
                {"type": kind, "name": name, "actions": actions.split(",")}
                for kind, name, actions in rights
            ],
        }  # fmt: skip
        signed = ".".join(_base64(json.dumps(part).encode()) for part in (head, claims))
        key = serialization.load_pem_private_key(self.key.read_bytes(), None)
        assert isinstance(key, ec.EllipticCurvePrivateKey)
        made = key.sign(signed.encode(), ec.ECDSA(hashes.SHA256()))
        raw = b"".join(part.to_bytes(32, "big") for part in utils.decode_dss_signature(made))
        return f"{signed}.{_base64(raw)}"


def _base64(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()
