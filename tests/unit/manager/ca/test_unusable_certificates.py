import datetime as dt
import ssl
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID

from common.crypto.csr import new_csr
from common.crypto.tls import Identity
from common.errors import Invalid
from common.model.cluster import ExternalCA
from manager.ca import certificates, external

NOW = dt.datetime.now(dt.UTC)
ROOT, KEY = certificates.new_root("c", NOW)
# A root certificate and a request with a key on the curve secp112r1, made by `openssl req`
UNSUPPORTED_ROOT = b"""-----BEGIN CERTIFICATE-----
MIIBIDCB7KADAgECAhR9FwflHPHsZi8WIPh0s8cV8MpprjAKBggqhkjOPQQDAjAM
MQowCAYDVQQDDAF4MB4XDTI2MTIyNDE2NDc0NFoXDTQ2MTIxOTE2NDc0NFowDDEK
MAgGA1UEAwwBeDAyMBAGByqGSM49AgEGBSuBBAAGAx4ABI/icrrkVPx2fGGTdjr9
JUTx3qYH3xIV3aXmfMSjUzBRMB0GA1UdDgQWBBQZPEZHbE4IoZqZ93CbGB+KFgLH
cTAfBgNVHSMEGDAWgBQZPEZHbE4IoZqZ93CbGB+KFgLHcTAPBgNVHRMBAf8EBTAD
AQH/MAoGCCqGSM49BAMCAyMAMCACDnkLQSiwc2vh6BhJtpOjAg56rWeAUWERMtVg
nybSTw==
-----END CERTIFICATE-----
"""
UNSUPPORTED_REQUEST = b"""-----BEGIN CERTIFICATE REQUEST-----
MHswRwIBADAMMQowCAYDVQQDDAF4MDIwEAYHKoZIzj0CAQYFK4EEAAYDHgAEj+Jy
uuRU/HZ8YZN2Ov0lRPHepgffEhXdpeZ8xKAAMAoGCCqGSM49BAMCAyQAMCECDnTk
qUnx3EwZLA8Kl4YoAg8AtanqmEj/zdidd5mXmTY=
-----END CERTIFICATE REQUEST-----
"""


def test_a_damaged_root_certificate_of_an_external_ca_is_refused() -> None:
    external.check_external_cas([ExternalCA(url="https://ca/sign", ca_cert=ROOT.decode())])
    part = ssl.DER_cert_to_PEM_cert(ssl.PEM_cert_to_DER_cert(ROOT.decode())[:-30])
    for damaged in (part, ROOT.decode()[:-40], "<html>"):
        with pytest.raises(Invalid, match="external authority https://ca/sign: its root"):
            external.check_external_cas([ExternalCA(url="https://ca/sign", ca_cert=damaged)])


def test_a_root_certificate_with_an_unsupported_key_is_refused() -> None:
    with pytest.raises(Invalid, match="the root certificate or its key cannot be read: Curve"):
        certificates.load_or_create_root("c", NOW, UNSUPPORTED_ROOT, b"")


def test_a_certificate_request_with_an_unsupported_key_is_refused() -> None:
    node = Identity("n1", "worker", "c")
    with pytest.raises(Invalid, match="the certificate request cannot be read: Curve"):
        certificates.sign(ROOT, KEY, UNSUPPORTED_REQUEST, node, NOW)


P256 = ec.generate_private_key(ec.SECP256R1())
NAME = x509.Name.from_rfc4514_string("CN=mine")
AUTHORITY = x509.BasicConstraints(ca=True, path_length=None)
SERVER = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH])
CLIENT = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH])
UNKNOWN = x509.UnrecognizedExtension(x509.ObjectIdentifier("1.2.3.4"), b"\x05\x00")


def signed(key: Any, subject: x509.Name, public: Any, *extensions: x509.ExtensionType) -> bytes:
    made = x509.CertificateBuilder(NAME, subject, public, 1).not_valid_before(NOW)
    for extension in extensions:
        made = made.add_extension(extension, critical=True)
    digest = None if isinstance(key, ed25519.Ed25519PrivateKey) else SHA256()
    made = made.not_valid_after(NOW + dt.timedelta(days=999))
    return made.sign(key, digest).public_bytes(Encoding.PEM)


def check_issued(key: Any, *extensions: x509.ExtensionType) -> bytes:
    """Accept the root of an external CA with `key`, and then a certificate with `extensions`."""
    root, _ = certificates.load_or_create_root(
        "c", NOW, signed(key, NAME, key.public_key(), AUTHORITY), b""
    )
    subject, (_, request) = x509.Name.from_rfc4514_string("CN=n1,OU=worker,O=c"), new_csr()
    names = x509.SubjectAlternativeName([x509.DNSName("n1"), x509.DNSName("worker")])
    made = signed(key, subject, x509.load_pem_x509_csr(request).public_key(), names, *extensions)
    return certificates.verify_issued_cert(root, made, request, Identity("n1", "worker", "c"))


@pytest.mark.parametrize("is_external", [False, True])
@pytest.mark.parametrize(
    ("key", "extensions"),
    [
        pytest.param(P256, [SERVER], id="servers only"),
        pytest.param(P256, [CLIENT], id="clients only"),
        pytest.param(P256, [x509.KeyUsage(True, *[False] * 8)], id="no keyCertSign"),
        pytest.param(P256, [x509.NameConstraints([x509.DNSName("a.test")], None)], id="one domain"),
        pytest.param(P256, [UNKNOWN], id="unknown extension"),
        pytest.param(rsa.generate_private_key(65537, 1024), [], id="RSA 1024"),
    ],
)
def test_a_root_that_tls_refuses_is_refused(
    key: Any, extensions: list[Any], is_external: bool
) -> None:
    root = signed(key, NAME, key.public_key(), AUTHORITY, *extensions)
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    with pytest.raises(Invalid, match="nodes could not connect with this root certificate"):
        certificates.load_or_create_root("c", NOW, root, b"" if is_external else private)


@pytest.mark.parametrize(
    "extension", [SERVER, CLIENT, UNKNOWN], ids=["server", "client", "unknown"]
)
def test_an_issued_certificate_that_tls_refuses_is_refused(extension: x509.ExtensionType) -> None:
    with pytest.raises(Invalid, match="could not connect with the external authority's"):
        check_issued(P256, extension)


def test_an_external_ca_can_have_each_usual_kind_of_key() -> None:
    assert check_issued(ec.generate_private_key(ec.SECP384R1()))
    assert check_issued(rsa.generate_private_key(65537, 2048))
    assert check_issued(ed25519.Ed25519PrivateKey.generate())
