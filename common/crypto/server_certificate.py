"""Checks the certificate and key of a route before HAProxy gets them.

HAProxy does not start if one certificate is unusable, so this check protects all other routes.
"""

import contextlib
import datetime as dt
import re
import ssl
from typing import NamedTuple

from common.crypto import tls
from common.errors import Invalid

BYTES_MAX = 14_000  # a command on HAProxy's socket has to fit into its buffer of 16 kB
STAND_IN = "No certificate yet (Shoal)"  # the subject of `new_self_signed`
_BLOCK = re.compile(rb"-----BEGIN ([A-Z ]{1,30})-----([A-Za-z0-9+/=\s]++)-----END \1-----")


class ServerCertificate(NamedTuple):
    pem: bytes  # the chain, then the key; no other text, and no empty line
    names: tuple[str, ...]
    not_after: dt.datetime

    def matches_host(self, host: str) -> bool:
        return host in self.names or f"*.{host.partition('.')[2]}" in self.names

    def __repr__(self) -> str:
        return f"ServerCertificate({self.names})"


def read(data: bytes) -> ServerCertificate:
    """Return the certificate in `data`, which has a chain and its key as PEM. Raises Invalid."""
    blocks = [(kind, _block(kind, body)) for kind, body in _BLOCK.findall(data)]
    chain = b"".join(text for kind, text in blocks if kind == b"CERTIFICATE")
    keys = [text for kind, text in blocks if kind.endswith(b"PRIVATE KEY")]
    if not chain or len(keys) != 1 or b"ENCRYPTED" in keys[0].partition(b"\n")[0]:
        raise Invalid(
            "it must have the certificates and one key without a passphrase, all as PEM: "
            "cat fullchain.pem privkey.pem"
        )
    if len(chain + keys[0]) > BYTES_MAX:
        raise Invalid(f"its certificates and key have more than {BYTES_MAX} bytes")
    try:
        return _presented_certificate(tls.Credentials(root=chain, certificate=chain, key=keys[0]))
    except (ssl.SSLError, ValueError) as error:
        reason = str(getattr(error, "reason", None) or "damaged").lower().replace("_", " ")
        raise Invalid(
            f"TLS does not work with it ({reason}); it needs the host's certificate first, and the "
            "key that belongs to it"
        ) from error


def new_self_signed() -> bytes:
    """Return a new self-signed certificate that is valid for no host, and its key, as PEM."""
    # Loaded only here, because it costs a daemon 9 MB of memory.
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, STAND_IN)])
    made = (
        x509.CertificateBuilder(name, name, key.public_key(), x509.random_serial_number())
        .not_valid_before(dt.datetime(2020, 1, 1, tzinfo=dt.UTC))
        .not_valid_after(dt.datetime(9999, 12, 31, 23, 59, 59, tzinfo=dt.UTC))  # RFC 5280: no end
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    secret = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return made.public_bytes(pem) + secret


def _block(kind: bytes, body: bytes) -> bytes:
    text = b"".join(body.split())
    lines = b"".join(text[at : at + 64] + b"\n" for at in range(0, len(text), 64))
    return b"-----BEGIN %s-----\n%s-----END %s-----\n" % (kind, lines, kind)


def _presented_certificate(credentials: tls.Credentials) -> ServerCertificate:
    """Return what a client sees in a handshake with a server that has `credentials`."""
    serving = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_credentials(serving, credentials)
    asking = tls.client_context(credentials.root)
    asking.check_hostname = False
    asking.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN | tls.NO_CHECK_TIME
    to_server, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
    client = asking.wrap_bio(to_client, to_server)
    server = serving.wrap_bio(to_server, to_client, server_side=True)
    for side in (client, server) * 3:
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()
    peer = client.getpeercert() or {}
    names = (str(name[1]).lower() for name in peer.get("subjectAltName", ()) if name[0] == "DNS")
    return ServerCertificate(
        pem=credentials.certificate + credentials.key,
        names=tuple(names),
        not_after=dt.datetime.fromtimestamp(
            ssl.cert_time_to_seconds(str(peer["notAfter"])), dt.UTC
        ),
    )
