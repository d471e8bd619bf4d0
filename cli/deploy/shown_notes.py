"""Remembers which notes a deployment has printed, so that the next one does not repeat them."""

import zlib
from collections.abc import Mapping
from typing import Any

_NOTES_MAX = 200  # as many as a deployment stores


class ShownNotes:
    """The notes of one command. Without `history`, as in a plan, all of them are new."""

    def __init__(self, history: Mapping[str, Any] | None, *, verbose: bool) -> None:
        deployments = history["Deployments"] if history else ()
        self.verbose = verbose
        self._earlier = set(deployments[0]["Notes"]) if deployments else set()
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
        """Record `note`, and return whether to print it."""
        return self.add(note) or self.verbose
