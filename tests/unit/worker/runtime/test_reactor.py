"""Tests the event loop of the shim process."""

import os

from worker.runtime.reactor import READ, Reactor


def test_a_new_descriptor_gets_no_event_of_a_closed_one_with_its_number() -> None:
    reactor, events = Reactor(), list[int]()
    first, second, silent = os.eventfd(1), os.eventfd(1), os.eventfd(0)

    def reuse(fd: int) -> None:
        reactor.unwatch(fd)
        os.dup2(silent, fd)
        reactor.watch(fd, READ, events.append)
        reactor.running = False

    reactor.watch(first, READ, lambda _: reuse(second))
    reactor.watch(second, READ, lambda _: reuse(first))
    reactor.run(lambda: None)
    for fd in (first, second, silent):
        os.close(fd)
    assert events == []
