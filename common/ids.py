"""Creates object ids: 25 characters of base 36, as in Swarm."""

import random
import re
from collections.abc import Container

from common import random_names

_ALPHABET = "0123456789abcdefghijklmnopqrstuvwxyz"
_LENGTH = 25
_PATTERN = re.compile(rf"^[0-9a-z]{{{_LENGTH}}}\Z")

# Maps each random byte to a digit of an id. This is much faster than a loop over the digits.
# The highest bytes are not used, because they would make some digits more likely than others.
_DIGITS = bytes(ord(_ALPHABET[byte % 36]) for byte in range(256))
_UNEVEN = bytes(range(256 // 36 * 36, 256))


class IdGenerator:
    """Creates ids.

    The same random source gives the same ids, so that simulations can be repeated.
    """

    def __init__(self, rng: random.Random) -> None:
        self._rng = rng

    def new(self) -> str:
        """Return a new id. It has 129 random bits, so no other object has the same id."""
        digits = b""
        while len(digits) < _LENGTH:  # nearly always, one pass is enough
            digits = self._rng.randbytes(32).translate(_DIGITS, _UNEVEN)
        return digits[:_LENGTH].decode()

    def new_name(self, taken: Container[str]) -> str:
        """Return a readable name that is valid in DNS and not in `taken`."""
        return random_names.generate(self._rng, taken, "-")

    def new_hex(self, length: int = 64) -> str:
        """Return `length` random hexadecimal digits, such as the id of a container."""
        return f"{self._rng.getrandbits(length * 4):0{length}x}"


def is_id(text: str) -> bool:
    """Whether `text` has the form of an object id."""
    return _PATTERN.match(text) is not None
