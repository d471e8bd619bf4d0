"""Remembers which notes a deployment has printed, so that the next one does not repeat them."""

import zlib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

_NOTES_MAX = 200  # as many as a deployment stores


def earlier_digests(history: Mapping[str, Any]) -> list[str]:
    """Return the notes that count as read. Those of a failed deployment drown in its error."""
    last = history["Deployments"][:1]
    return [digest for one in last if one["State"] == "succeeded" for digest in one["Notes"]]


class ShownNotes:
    """The notes of one command. Without `history`, as in a plan, all of them are new."""

    def __init__(self, history: Mapping[str, Any] | None, checkout: Path, *, verbose: bool) -> None:
        self._checkout = checkout
        self.verbose = verbose
        self._earlier = set(earlier_digests(history)) if history else set()
        self._digests: dict[str, None] = {}

    @property
    def digests(self) -> list[str]:
        """What the deployment stores. The role `view` reads it, so no note may have a secret."""
        return list(self._digests)[:_NOTES_MAX]

    def add(self, note: str) -> bool:
        """Record `note`, and return whether the last deployment lacks it."""
        digest = f"{zlib.crc32(note.encode(errors='replace')):08x}"
        self._digests[digest] = None
        return digest not in self._earlier

    def is_due(self, note: str) -> bool:
        """Record `note`, and return whether to print it. A colleague's checkout gets it anew."""
        return self.add(f"{self._checkout}: {note}") or self.verbose
