"""Creates and parses join tokens: `SWMTKN-1-<digest of the root>-<secret>`, both in base 36.

With the digest, a new node can check the cluster's certificate. With the secret, the cluster can
check the node.
"""

import hmac
import random
import re
import ssl

import msgspec

from common.crypto.der import from_pem
from common.crypto.tls import root_ca_digest
from common.errors import Invalid
from common.ids import IdGenerator

_DIGITS = "0123456789abcdefghijklmnopqrstuvwxyz"
_DIGEST_LENGTH = 50  # 256 bits in base 36
_FORM = re.compile(r"^SWMTKN-1-([0-9a-z]{50})-([0-9a-z]{25})\Z")


class JoinToken(msgspec.Struct, frozen=True):
    digest: str
    secret: str


def new_token(root: bytes, rng: random.Random) -> str:
    """Return a join token with a new secret for the cluster with the certificate `root` (PEM)."""
    return f"SWMTKN-1-{digest(root)}-{IdGenerator(rng).new()}"


def parse(text: str) -> JoinToken:
    """Parse a join token. Raises Invalid, with a message that does not reveal the token."""
    match = _FORM.match(text.strip())
    if match is None:
        raise Invalid(
            "this is not a join token (SWMTKN-1-…); get one with: shoal swarm join-token worker"
        )
    return JoinToken(match[1], match[2])


def digest(root: bytes) -> str:
    """Return the digest of a root certificate (PEM), as it is in join tokens.

    Raises Invalid if `root` contains other text, too. It could be a second certificate, which a
    joining node would trust although the token does not confirm it.
    """
    number = int.from_bytes(root_ca_digest(root), "big")
    if root.split() != ssl.DER_cert_to_PEM_cert(from_pem(root)).encode().split():
        raise Invalid("something was added to the cluster's root certificate")
    digits = []
    for _ in range(_DIGEST_LENGTH):
        number, digit = divmod(number, 36)
        digits.append(_DIGITS[digit])
    return "".join(reversed(digits))


def matches(given: str, expected: str) -> bool:
    """Whether two tokens are equal. The time taken does not reveal where they differ."""
    return hmac.compare_digest(given.encode(), expected.encode())
