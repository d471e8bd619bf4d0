"""Creates the certificates for access to the API. Does no I/O; call it in a child process."""

import datetime as dt
import ipaddress
from typing import TYPE_CHECKING

import msgspec

from common.model.access_control import ROOT_NAME

# The functions below import `cryptography` when they are called, because the daemon must not.
if TYPE_CHECKING:
    from cryptography import x509

ROOT_LIFE = dt.timedelta(days=20 * 365)
BACK_DATE = dt.timedelta(hours=1)  # because clocks differ


class IssuedCertificate(msgspec.Struct, frozen=True):
    """A certificate and its key as PEM, and the certificate's SHA-256 in hex."""

    certificate: bytes
    key: bytes
    fingerprint: str


def create_root_ca(now: dt.datetime) -> IssuedCertificate:
    from cryptography import x509

    ca = x509.BasicConstraints(ca=True, path_length=0)
    return _issue(ROOT_NAME, None, now, now + ROOT_LIFE, [ca])


def issue_client_cert(
    root: bytes, key: bytes, name: str, now: dt.datetime, end: dt.datetime
) -> IssuedCertificate:
    """Return a certificate that cannot be used by a server."""
    from cryptography import x509

    usage = x509.ExtendedKeyUsage([x509.oid.ExtendedKeyUsageOID.CLIENT_AUTH])
    return _issue(name, (root, key), now, end, [usage])


def issue_server_cert(
    root: bytes, key: bytes, hosts: list[str], now: dt.datetime, end: dt.datetime
) -> IssuedCertificate:
    """Return a certificate for these host names and IP addresses."""
    from cryptography import x509

    names: list[x509.GeneralName] = []
    for host in hosts:
        try:
            names.append(x509.IPAddress(ipaddress.ip_address(host)))
        except ValueError:
            names.append(x509.DNSName(host))
    usage = x509.ExtendedKeyUsage([x509.oid.ExtendedKeyUsageOID.SERVER_AUTH])
    return _issue(
        "Shoal manager", (root, key), now, end, [usage, x509.SubjectAlternativeName(names)]
    )


def _issue(
    name: str,
    root: tuple[bytes, bytes] | None,
    now: dt.datetime,
    end: dt.datetime,
    extensions: "list[x509.ExtensionType]",
) -> IssuedCertificate:
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name([x509.NameAttribute(x509.oid.NameOID.COMMON_NAME, name)])
    issuer = x509.load_pem_x509_certificate(root[0]).subject if root else subject
    signer = serialization.load_pem_private_key(root[1], None) if root else key
    assert isinstance(signer, ec.EllipticCurvePrivateKey)
    signs, no = root is None, False
    # Since Python 3.13, clients insist on the key usage and both key identifiers.
    usage = x509.KeyUsage(not signs, no, no, no, no, signs, signs, no, no)
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - BACK_DATE)
        .not_valid_after(end)
        .add_extension(usage, critical=True)
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key()), False
        )
    )
    for extension in extensions:
        builder = builder.add_extension(extension, critical=signs)
    made, pem = builder.sign(signer, hashes.SHA256()), serialization.Encoding.PEM
    return IssuedCertificate(
        made.public_bytes(pem),
        key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()),
        made.fingerprint(hashes.SHA256()).hex(),
    )
