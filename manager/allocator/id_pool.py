"""Hands out numbers in turn, so that a freed number is not used again for as long as possible.

The numbers are addresses, VNIs, node indexes and dynamic ports. If such a number had a new owner at
once, old connections, ARP entries or DNS answers could still lead to it.
"""

from collections.abc import Collection


class IdPool:
    """The numbers from `first` to `last`, each free or taken.

    Numbers outside this range can be recorded as taken, too, but are never handed out.
    """

    def __init__(self, first: int, last: int) -> None:
        self._first = first
        self._last = last
        self._next = first
        self._taken: dict[int, int] = {}  # number -> number of owners
        self._inside = 0  # number of taken numbers between `first` and `last`

    @property
    def total(self) -> int:
        return max(self._last - self._first + 1, 0)

    @property
    def used_count(self) -> int:
        """Return how many numbers between `first` and `last` are taken."""
        return self._inside

    def __contains__(self, number: int) -> bool:
        return number in self._taken

    def mark_used(self, number: int) -> None:
        """Mark `number` as taken. A number that is claimed twice has to be released twice."""
        if number not in self._taken:
            self._inside += self._first <= number <= self._last
        self._taken[number] = self._taken.get(number, 0) + 1

    def copy_used_from(self, before: "IdPool") -> None:
        """Mark all numbers as taken that are taken in the pool `before`."""
        for number, owners in before._taken.items():
            for _ in range(owners):
                self.mark_used(number)

    def allocate(self, avoid: Collection[range] = ()) -> int | None:
        """Take and return the next free number that is in no range of `avoid`.

        Return None if there is none.
        """
        if self._inside >= self.total:
            return None
        number = self._next
        for _ in range(self.total):
            if number not in self._taken and not (avoid and any(number in one for one in avoid)):
                self.mark_used(number)
                self._next = self._after(number)
                return number
            number = self._after(number)
        return None

    def release(self, number: int) -> None:
        """Free `number`. If it was claimed several times, it stays taken until the last release."""
        owners = self._taken.get(number, 0)
        if owners > 1:
            self._taken[number] = owners - 1
        elif owners == 1:
            del self._taken[number]
            self._inside -= self._first <= number <= self._last

    def resume_after_highest(self) -> None:
        """Let `allocate` continue after the highest taken number.

        Usually, the previous leader stopped there.
        """
        inside = [number for number in self._taken if self._first <= number <= self._last]
        self._next = self._after(max(inside)) if inside else self._first

    def _after(self, number: int) -> int:
        return number + 1 if number < self._last else self._first
