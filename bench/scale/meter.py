"""Counts the CPU time of each daemon of a simulated cluster, and finds its longest callback."""

import asyncio
import contextlib
import gc
import importlib
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch

# Imported by name, because tests have no types.
daemon_process: Any = importlib.import_module("tests.support.cluster.daemon_process")
Proxies: Any = importlib.import_module("tests.support.cluster.proxy").Proxies


@dataclass
class Usage:
    cpu_s: float = 0.0
    stall_s: float = 0.0  # the longest callback, without the work that a real daemon gives a thread


class Meter:
    """Create it before the cluster, which keeps the loop's `run_in_executor`."""

    def __init__(self) -> None:
        self._in_threads_s = 0.0
        self._in_network_s = 0.0
        loop: Any = asyncio.get_running_loop()
        run_inline = loop.run_in_executor

        def run_in_executor(executor: object, work: Callable[..., object], *args: object) -> Any:
            before_s, began_s = self._in_threads_s, time.thread_time()
            future = run_inline(executor, work, *args)
            self._in_threads_s = before_s + time.thread_time() - began_s
            return future

        loop.run_in_executor = run_in_executor

    @contextlib.contextmanager
    def measure(self) -> Iterator[dict[str, Usage]]:
        """Yield the usage by the name of the machine, which grows until the block ends."""
        usages: dict[str, Usage] = defaultdict(Usage)
        run_handle, search = daemon_process._run_handle, Proxies.reachable_tasks

        def search_timed(*arguments: object) -> object:
            """For each ping, the simulation searches all its processes. No real daemon does."""
            began_s = time.thread_time()
            found = search(*arguments)
            self._in_network_s += time.thread_time() - began_s
            return found

        def run_timed(handle: Any) -> None:
            process = handle._context.get(daemon_process.CURRENT)
            self._in_threads_s = self._in_network_s = 0.0
            began_s = time.thread_time()
            run_handle(handle)
            spent_s = time.thread_time() - began_s - self._in_network_s
            if process is not None:
                usage = usages[process.machine.name]
                usage.cpu_s += spent_s
                usage.stall_s = max(usage.stall_s, spent_s - self._in_threads_s)

        # A collection would charge one daemon for the objects of all.
        gc.disable()
        try:
            with (
                patch.object(daemon_process, "_run_handle", run_timed),
                patch.object(Proxies, "reachable_tasks", search_timed),
            ):
                yield usages
        finally:
            gc.enable()
