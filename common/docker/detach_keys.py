"""Finds the keys that detach from a container's terminal, while the container continues to run.

Does no I/O.
"""

from common.errors import Invalid

DEFAULT = b"\x10\x11"  # Ctrl-P, Ctrl-Q
_CONTROL = {"@": 0, "[": 27, "\\": 28, "]": 29, "^": 30, "_": 31}


def parse_detach_keys(text: str) -> bytes:
    """Return the bytes that a terminal sends for keys such as `ctrl-p,ctrl-q` or `a,ctrl-x`.

    An empty `text` means the default keys. Raises Invalid.
    """
    if not text:
        return DEFAULT
    return bytes(_key(word) for word in text.split(","))


def _key(word: str) -> int:
    if len(word) == 1 and word.isascii():
        return ord(word)
    name, _, letter = word.partition("-")
    if name == "ctrl" and len(letter) == 1:
        if "a" <= letter <= "z":
            return ord(letter) - ord("a") + 1
        if letter in _CONTROL:
            return _CONTROL[letter]
    raise Invalid(f"detach key {word[:20]!r} is not known: write a letter, or ctrl- and a letter")


class DetachKeyScanner:
    """Finds the detach keys in the typed input, even if they arrive in several pieces."""

    def __init__(self, sequence: bytes) -> None:
        self._sequence = sequence
        self._held = b""

    def feed(self, data: bytes) -> tuple[bytes, bool]:
        """Return the input for the process, and whether the detach keys were complete.

        If the input ends with only the first detach keys, they are held back until the next call.
        """
        text = self._held + data
        place = text.find(self._sequence)
        if place >= 0:
            self._held = b""
            return text[:place], True
        keep = next(
            size
            for size in range(min(len(self._sequence) - 1, len(text)), -1, -1)
            if text.endswith(self._sequence[:size])
        )
        self._held = text[len(text) - keep :]
        return text[: len(text) - keep], False
