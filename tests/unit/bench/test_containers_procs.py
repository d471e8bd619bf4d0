"""Tests of the resource measurements that the container benchmarks use."""

import subprocess
import sys
from pathlib import Path

import pytest

from bench.containers import procs as containers_procs
from bench.containers.procs import cpu_s

# The child uses CPU time and ends. The parent waits for it, then for the end of its own input.
# The kernel rounds user and system time down to ticks, so the child uses more than 0.5 s.
_PARENT = """
import subprocess, sys
busy = "import time\\nwhile time.process_time() < 0.55: pass"
subprocess.run([sys.executable, "-c", busy], check=True)
open("/proc/self/comm", "w").write(sys.argv[1])
print("ended", flush=True)
sys.stdin.read()
"""


@pytest.mark.parametrize(("name", "counts"), [("shoal-keeper", False), ("shoald", True)])
def test_cpu_time_includes_ended_children_except_containers(name: str, counts: bool) -> None:
    argv = [sys.executable, "-c", _PARENT, name]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        assert parent.stdin is not None
        assert parent.stdout is not None
        assert parent.stdout.readline() == b"ended\n"
        assert (cpu_s([parent.pid]) >= 0.5) == counts
        parent.stdin.close()


@pytest.mark.parametrize(("directories", "count"), [(("",), 2), (("cpu", "memory"), 4)])
def test_cgroups_are_counted_in_both_versions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, directories: tuple[str, ...], count: int
) -> None:
    monkeypatch.setattr(containers_procs, "_CGROUPS", tmp_path)
    for directory in directories:
        for name in ("a", "b"):
            (tmp_path / directory / "shoal" / name).mkdir(parents=True)
        (tmp_path / directory / "shoal/tasks").touch()
    assert containers_procs.cgroups("shoal") == count
