"""Tests certificates from an external CA, whose answers are checked."""

import datetime as dt
from typing import Any

import msgspec
import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from common.crypto.csr import new_csr
from common.crypto.tls import Identity
from common.errors import Invalid, Unavailable
from common.model.cluster import ExternalCA, RootCA
from manager.ca import certificates, external, revocation
from tests.support import build

NOW = dt.datetime.now(dt.UTC)
ROOT, OTHER = (certificates.new_root("c", NOW) for _ in range(2))
NODE = Identity("n1", "worker", "c")
KEY, REQUEST = new_csr()


def answer(certificate: bytes) -> bytes:
    return msgspec.json.encode({"success": True, "result": {"certificate": certificate.decode()}})


async def ask(*answers: bytes | Exception) -> tuple[str, list[dict[str, Any]]]:
    asked, left = list[dict[str, Any]](), list(answers)

    async def post(url: str, body: dict[str, Any]) -> bytes:
        asked.append({"url": url, **body})
        found = left.pop(0)
        if isinstance(found, Exception):
            raise found
        return found

    urls = [f"https://ca{number}/sign" for number in range(len(answers))]
    return await external.sign(urls, REQUEST.decode(), NODE, post), asked


async def test_if_an_external_ca_fails_the_next_ca_is_asked() -> None:
    """The CA is too slow, refuses, or sends an invalid answer."""
    failures = [
        Unavailable("late"),
        b"<html>",
        b'{"success": false, "errors": [{"code": 1, "message": "no"}]}',
        b'{"success": true}',
    ]
    found, asked = await ask(*failures, answer(b"CERT"))
    assert found == "CERT"
    assert [each["url"] for each in asked] == [f"https://ca{n}/sign" for n in range(5)]
    assert asked[0]["certificate_request"] == REQUEST.decode()
    assert asked[0]["subject"] == {"CN": "n1", "names": [{"O": "c", "OU": "worker"}]}
    with pytest.raises(Unavailable, match=r"no external authority signed .*refused: no"):
        await ask(failures[0], failures[2])


def test_a_certificate_that_does_not_match_the_request_is_refused() -> None:
    good = certificates.sign(*ROOT, REQUEST, NODE, NOW)
    assert certificates.verify_issued_cert(ROOT[0], good, REQUEST, NODE) == good
    manager = Identity("n1", "manager", "c")
    for wrong in (
        certificates.sign(*OTHER, REQUEST, NODE, NOW),
        certificates.sign(*ROOT, REQUEST, manager, NOW),
        certificates.sign(*ROOT, new_csr()[1], NODE, NOW),
        b"nonsense",
    ):
        with pytest.raises(Invalid, match=r"certificate (was not signed by|does not match)"):
            certificates.verify_issued_cert(ROOT[0], wrong, REQUEST, NODE)


def test_a_certificate_without_the_node_s_host_names_is_refused() -> None:
    """Other nodes could not connect to this node."""
    key, request = load_pem_private_key(ROOT[1], None), x509.load_pem_x509_csr(REQUEST)
    root = x509.load_pem_x509_certificate(ROOT[0])
    assert isinstance(key, EllipticCurvePrivateKey)
    nameless = (
        x509.CertificateBuilder()
        .subject_name(certificates._name("n1", "c", "worker"))
        .issuer_name(root.subject)
        .public_key(request.public_key())
        .serial_number(1)
        .not_valid_before(NOW)
        .not_valid_after(NOW + dt.timedelta(days=1))
        .sign(key, SHA256())
    )
    with pytest.raises(Invalid, match="does not match the request"):
        certificates.verify_issued_cert(ROOT[0], nameless.public_bytes(Encoding.PEM), REQUEST, NODE)


@pytest.mark.parametrize("url", ["http://ca/sign", "https:///sign", "https://[ca", "https://ca:x/"])
def test_an_invalid_address_of_an_external_ca_is_refused(url: str) -> None:
    external.check_external_cas([ExternalCA(url="https://ca.test:8888/sign")])
    with pytest.raises(Invalid, match="write https://HOST"):
        external.check_external_cas([ExternalCA(url=url)])


def test_each_root_certificate_has_its_own_external_cas() -> None:
    ca = RootCA(certificate=ROOT[0].decode(), key="", join_token_worker="W", join_token_manager="M")
    known = [ExternalCA(url="a"), ExternalCA(url="b", ca_cert=OTHER[0].decode())]
    assert external.signing_urls(ca, known) == ["a"]
    assert external.signing_urls(ca, known, OTHER[0].decode()) == ["b"]


def test_a_removed_node_stays_revoked_whatever_lifetime_the_authority_has_chosen() -> None:
    ca = RootCA(certificate=ROOT[0].decode(), key="", join_token_worker="", join_token_manager="")
    cluster = revocation.revoke_removed_node(
        msgspec.structs.replace(build.cluster(), root_ca=ca), "n1", NOW
    )
    assert dt.datetime.fromisoformat(cluster.removed_nodes["n1"]) > NOW + certificates.ROOT_LIFE
