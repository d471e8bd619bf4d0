"""Compares the reading of certificates and the derivation of keys with `cryptography`."""

import datetime as dt
import random

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from cryptography.x509.oid import NameOID

from common.crypto import der, encryption
from tests.support.seeds import for_seeds


def test_subject_and_key_of_a_certificate_are_found() -> None:
    signer = ec.generate_private_key(ec.SECP256R1())
    others = (ec.generate_private_key(ec.SECP521R1()), ed25519.Ed25519PrivateKey.generate())
    keys = [key.public_key() for key in (signer, rsa.generate_private_key(65537, 2048), *others)]

    def some_name(rng: random.Random) -> x509.Name:
        """Its length takes one, two or three bytes in DER."""
        texts = ["é" * rng.randint(1, 60) for _ in range(rng.choice((0, 1, 1, 2, 9)))]
        return x509.Name([x509.NameAttribute(NameOID.ORGANIZATION_NAME, text) for text in texts])

    def check(seed: int) -> None:
        rng = random.Random(seed)
        subject, key, start = some_name(rng), rng.choice(keys), dt.datetime.now(dt.UTC)
        end = start + dt.timedelta(days=rng.choice((1, 36500)))  # two forms of times
        serial = rng.getrandbits(rng.randint(1, 158)) + 1
        made = x509.CertificateBuilder(some_name(rng), subject, key, serial, start, end)
        pem = made.sign(signer, hashes.SHA256()).public_bytes(Encoding.PEM)
        text = rng.choice((b"", b"# a comment\n")) + pem.replace(
            b"\n", rng.choice((b"\n", b"\r\n"))
        )
        wanted = key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
        assert der.subject_and_key(text) == (subject.public_bytes(), wanted)

    for_seeds(check, 60)


def test_keys_are_derived_by_hkdf() -> None:
    def check(seed: int) -> None:
        rng = random.Random(seed)
        secret, salt = (rng.randbytes(rng.choice((1, 16, 32, 65))) for _ in range(2))
        purpose = "é" * rng.randrange(50)
        theirs = HKDF(hashes.SHA256(), 32, salt, purpose.encode()).derive(secret)
        assert encryption.derive_key(secret, salt, purpose) == theirs

    for_seeds(check, 20)
