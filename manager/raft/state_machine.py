"""Defines the interface of the state machine that the Raft log controls."""

from collections.abc import Iterator
from typing import Protocol


class SnapshotLoader(Protocol):
    """A new state that is being loaded from a snapshot.

    `add_chunk` and `end` may run in another thread, one at a time, while the old state can still be
    read. No entry is applied during this time.
    """

    def add_chunk(self, piece: bytes | memoryview) -> None:
        """Load the next bytes of the state. They may end in the middle of a value."""
        ...

    def end(self) -> Iterator[None]:
        """Complete the loading, in small steps. Call it after the last bytes."""
        ...

    def activate(self) -> None:
        """Replace the current state by the loaded one. This method is called on the event loop."""
        ...


class StateMachine(Protocol):
    """The interface of the state machine.

    Its methods are called on the event loop, one at a time.
    """

    def apply(self, index: int, data: bytes) -> None:
        """Apply a committed entry. Entries come in order, and are never empty."""
        ...

    def snapshot(self) -> Iterator[bytes]:
        """Return the current state as small pieces, which are created on demand.

        The pieces may be created in another thread, while `apply` is called for further entries.
        """
        ...

    def begin_restore(self, index: int) -> SnapshotLoader:
        """Start to load the state that `snapshot` returned after entry `index`."""
        ...
