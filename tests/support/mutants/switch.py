"""Switches one mutant on, and logs which tests reach which mutants.

A copy of this file lies at the top of the mutated code, which imports it. It is also the plugin of
pytest there. Its state is in the environment, so that the child processes of a test share it.
"""

import contextlib
import json
import os
import resource
import signal
from pathlib import Path

_MEMORY_MAX = 4 << 30  # a mutant that loops may also allocate
_ON = os.environ.get("MUTANT_ON")
_LOG = os.environ.get("MUTANT_LOG")
_open, _write, _close = os.open, os.write, os.close  # some tests replace them

_logged: set[tuple[int, str]] = set()
_cpu_limits_s: dict[str, float] = {}


def is_on(number: int) -> bool:
    if _ON is not None:
        return str(number) == _ON
    test = os.environ.get("MUTANT_TEST", "")
    if _LOG and (number, test) not in _logged:
        with contextlib.suppress(OSError):  # a test may have used up the descriptors
            _log("reached", test, number)
            _logged.add((number, test))
    return False


def _log(*fields: object) -> None:
    descriptor = _open(_LOG, os.O_WRONLY | os.O_APPEND)
    try:
        _write(descriptor, json.dumps(fields).encode() + b"\n")
    finally:
        _close(descriptor)


def _limit_cpu_time(seconds: float) -> None:
    """SIGPROF ends the process. Unlike a timeout, it comes no sooner on a busy computer."""
    signal.setitimer(signal.ITIMER_PROF, seconds)


def pytest_addoption() -> None:
    """This hook runs before a conftest.py imports the product."""
    with contextlib.suppress(ValueError):  # the limit is lower already
        resource.setrlimit(resource.RLIMIT_DATA, (_MEMORY_MAX, _MEMORY_MAX))
    if plan := os.environ.get("MUTANT_PLAN"):
        _cpu_limits_s.update(json.loads(Path(plan).read_text()))
    _limit_cpu_time(_cpu_limits_s.pop("", 0))


def pytest_collection_modifyitems(items: list) -> None:
    if _cpu_limits_s:
        by_name = {item.nodeid: item for item in items}
        items[:] = [by_name[name] for name in _cpu_limits_s if name in by_name]


def pytest_runtest_logstart(nodeid: str) -> None:
    # The name of a case can contain its whole input, which is too long for the environment.
    key = str(hash(nodeid))
    os.environ["MUTANT_TEST"] = key
    _log("began", key, nodeid)
    _limit_cpu_time(_cpu_limits_s.get(nodeid, 0))


def pytest_runtest_logreport(report) -> None:
    _log(report.outcome, str(hash(report.nodeid)), [report.when, report.duration])
