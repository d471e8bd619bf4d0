"""Checks whether the results of concurrent clients could come from a single copy of an object.

A history is linearizable if each call can get a different moment between its start and its return,
so that an object that executes the calls in this order gives the same results (Herlihy and Wing).
The order is searched depth first (Wing and Gong), and no pair of (executed calls, state) is tried
twice (Lowe). Objects are independent, so each has its own history. A call with an unknown result
may take effect at any time after its start, or never.
"""

from collections.abc import Iterator, Sequence
from typing import Literal

import msgspec

ABSENT = ""  # the state of an object that does not exist; no client writes this text
TRIES_MAX = 400_000
SHOWN_MAX = 12

Action = Literal["read", "write", "compare", "create", "delete"]


class Call(msgspec.Struct, frozen=True, kw_only=True):
    """One call of a client on one object. Moments are the numbers of events, all different.

    read     result: the value, or ABSENT
    write    value
    compare  value, if the object has the value `expected`; result "done" or "refused"
    create   value, if there is no object; result "done" or "refused"
    delete   result: the value that was deleted, or ABSENT
    """

    client: int
    action: Action
    value: str = ""
    expected: str = ""
    result: str = ""
    called: int
    returned: int | None = None  # None: the call may or may not have had an effect

    def __str__(self) -> str:
        asked = " ".join(part for part in (self.action, self.expected, self.value) if part)
        moments = f"{self.called}..{'?' if self.returned is None else self.returned}"
        return f"{moments} client {self.client}: {asked} -> {self._answer()}"

    def _answer(self) -> str:
        if self.returned is None:
            return "unknown"
        return self.result or ("done" if self.action == "write" else "nothing")


class Undecided(Exception):
    """The history is too complex to check in `TRIES_MAX` steps."""


def after(call: Call, state: str) -> str | None:
    """Return the state after `call`; None if the call would have had another result."""
    answer, new = _effect(call, state)
    return new if call.returned is None or answer == call.result else None


def _effect(call: Call, state: str) -> tuple[str, str]:
    match call.action:
        case "read":
            return state, state
        case "write":
            return "", call.value
        case "compare":
            return ("done", call.value) if state == call.expected else ("refused", state)
        case "create":
            return ("done", call.value) if state == ABSENT else ("refused", state)
        case "delete":
            return state, ABSENT


def explain(history: Sequence[Call]) -> str:
    """Return why `history` is not linearizable; "" if it is. Raises Undecided."""
    calls = sorted(history, key=lambda call: call.called)
    return _Search(calls).run()


class _Search:
    """Searches for an order of the calls. The bits of `done` are the calls in the order so far."""

    def __init__(self, calls: list[Call]) -> None:
        self._calls = calls
        self._answered = sum(1 << n for n, call in enumerate(calls) if call.returned is not None)
        known = [call for call in calls if call.returned is not None]
        self._observed = {call.result for call in known} | {call.expected for call in known}
        self._seen: set[tuple[int, str]] = set()
        # of the longest order: number of answered calls, calls as bits, state of the object
        self._best = (-1, 0, ABSENT)

    def run(self) -> str:
        paths = [self._next(0, ABSENT)]
        while paths:
            found = next(paths[-1], None)
            if found is None:
                paths.pop()
                continue
            done, state = found
            if not self._answered & ~done:
                return ""
            paths.append(self._next(done, state))
        return self._failure() if self._answered else ""

    def _next(self, done: int, state: str) -> Iterator[tuple[int, str]]:
        """Yield each new pair of executed calls and state that one more call leads to."""
        self._note(done, state)
        for number, new in self._choices(done, state):
            place = (done | 1 << number, new)
            if place not in self._seen:
                self._seen.add(place)
                if len(self._seen) > TRIES_MAX:
                    raise Undecided(f"{len(self._calls)} calls")
                yield place

    def _choices(self, done: int, state: str) -> list[tuple[int, str]]:
        """Return the calls that can be next, each with the object's state after it.

        A call that fits and changes nothing is the only choice, because no later position is
        better.
        """
        choices: list[tuple[int, str]] = []
        alike: set[tuple[str, str, str]] = set()
        for number in self._candidates(done):
            call = self._calls[number]
            new = after(call, state)
            if new is None:
                continue
            if call.returned is not None:
                if new == state:  # the call changes nothing, and its result is right
                    return [(number, new)]
                choices.append((number, new))
            elif new != state and (kind := self._kind(call)) not in alike:
                alike.add(kind)
                choices.append((number, new))
        return choices

    def _kind(self, call: Call) -> tuple[str, str, str]:
        """Return a key for a call with an unknown result.

        Of the calls with the same key, one is tried.
        """
        value = call.value if call.value in self._observed else "unseen"
        return call.action, call.expected, value

    def _candidates(self, done: int) -> list[int]:
        """Return the calls that can be next.

        A call cannot be next if another remaining call had returned before it started.
        """
        first_return = float("inf")
        found: list[tuple[float, int]] = []
        lowest = (~done & (done + 1)).bit_length() - 1
        for number in range(lowest, len(self._calls)):
            call = self._calls[number]
            if call.called > first_return:
                break
            if not done >> number & 1:
                returned = float("inf") if call.returned is None else call.returned
                first_return = min(first_return, returned)
                found.append((returned, number))
        # Calls without an answer come last, because most of them need not be tried.
        return [number for _, number in sorted(found)]

    def _note(self, done: int, state: str) -> None:
        count = (done & self._answered).bit_count()
        if count > self._best[0]:
            self._best = (count, done, state)

    def _failure(self) -> str:
        count, done, state = self._best
        left = [self._calls[number] for number in self._candidates(done)]
        lines = [f"{count} calls can be put in order; then the object is {state or 'absent'!r} and"]
        return "\n  ".join([*lines, *(f"does not fit: {call}" for call in left[:SHOWN_MAX])])


class History:
    """The calls of all clients with their results, by object."""

    def __init__(self) -> None:
        self._calls: dict[str, list[Call]] = {}
        self._moment = 0
        self.count = 0

    def call(
        self, key: str, client: int, action: Action, *, value: str = "", expected: str = ""
    ) -> Call:
        """Record the start of a call. Its result is unknown until `answered` or `failed`."""
        call = Call(
            client=client, action=action, value=value, expected=expected, called=self._now()
        )
        self._calls.setdefault(key, []).append(call)
        return call

    def answered(self, key: str, call: Call, result: str = "") -> None:
        self.count += 1
        done = msgspec.structs.replace(call, result=result, returned=self._now())
        self._replace(key, call, [done])

    def failed(self, key: str, call: Call) -> None:
        """Record that a call certainly had no effect."""
        self._replace(key, call, [])

    def _replace(self, key: str, call: Call, by: list[Call]) -> None:
        calls = self._calls[key]
        place = calls.index(call)
        calls[place : place + 1] = by

    def _now(self) -> int:
        self._moment += 1
        return self._moment

    def explain(self) -> str:
        """Return which object's history is not linearizable, and why; "" if all are."""
        for key, calls in self._calls.items():
            if why := explain(calls):
                return f"not linearizable: {key}: {why}"
        return ""
