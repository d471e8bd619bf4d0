"""Tests which certificates of an authority are trusted. `test_network.py` has its answers."""

import datetime as dt
import ssl

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from common.model.certificates import ACCOUNT_ID, AcmeAccount
from manager.acme.acme_session import AcmeSession
from tests.support.fakes.internet import serving

PEM = serialization.Encoding.PEM


def certificate_and_key(common_name, hosts):
    """The issuer is unknown, so the certificate is trusted only if the user names it itself."""
    key, issuer_key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    builder = (
        x509.CertificateBuilder()
        .subject_name(x509.Name.from_rfc4514_string(f"CN={common_name}"))
        .issuer_name(x509.Name.from_rfc4514_string("CN=issuer"))
        .public_key(key.public_key())
        .serial_number(1)
        .not_valid_before(dt.datetime(2020, 1, 1, tzinfo=dt.UTC))
        .not_valid_after(dt.datetime(2120, 1, 1, tzinfo=dt.UTC))
    )
    if hosts:
        names = x509.SubjectAlternativeName(map(x509.DNSName, hosts))
        builder = builder.add_extension(names, critical=False)
    private = key.private_bytes(
        PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return builder.sign(issuer_key, hashes.SHA256()).public_bytes(PEM), private


@pytest.mark.parametrize(
    ("common_name", "hosts", "is_trusted"),
    [
        pytest.param("authority", ["localhost"], True, id="its host"),
        pytest.param("localhost", ["other.test"], False, id="another host"),
        pytest.param("localhost", [], False, id="only a common name"),
    ],
)
def test_an_authority_is_trusted_only_under_the_hosts_of_its_certificate(
    tmp_path, common_name, hosts, is_trusted
):
    certificate, key = certificate_and_key(common_name, hosts)
    (tmp_path / "both.pem").write_bytes(certificate + key)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "both.pem")
    with serving(lambda _: (200, {}, {}), context) as port:
        directory = f"https://localhost:{port}/dir"
        account = AcmeAccount(id=ACCOUNT_ID, directory=directory, directory_ca=certificate.decode())
        failure = AcmeSession(account=account, proxy="").run_step(lambda _: None)
    if is_trusted:
        assert failure is None
    else:
        assert failure is not None
        assert "is not trusted (Hostname mismatch" in failure.text
