"""Sends independent requests at the same time, so that they cost one round trip."""

import threading
from collections.abc import Callable, Iterable
from typing import TypeVar

T = TypeVar("T")
_AT_ONCE = 8


def fetch_in_parallel(names: Iterable[str], ask: Callable[[str], T]) -> dict[str, T]:
    """Return `ask(name)` for each distinct name. Raises the first error of `ask`."""
    waiting = iter(list(dict.fromkeys(names)))
    answers: dict[str, T] = {}
    errors: list[Exception] = []

    def work() -> None:
        try:
            while not errors and (name := next(waiting, None)) is not None:
                answers[name] = ask(name)
        except Exception as error:  # noqa: BLE001  raised below
            errors.append(error)

    # Not a ThreadPoolExecutor, for whose threads the command would wait after Ctrl-C.
    threads = [threading.Thread(target=work, daemon=True) for _ in range(_AT_ONCE)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    if errors:
        raise errors[0]
    return answers
