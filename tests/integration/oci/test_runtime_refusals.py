"""Checks that `shoal-runtime` refuses what would harm or block other processes."""

import pytest

from tests.integration.oci.oci_tool import PARENT, SILENT, tool

__all__ = ["tool"]

pytestmark = pytest.mark.root


def test_processes_in_the_cgroup_of_a_new_container_survive(tool):
    first = tool.bundle("one", "sleep 100")
    assert tool("create", "-b", first, "one", **SILENT).returncode == 0
    assert tool("start", "one").returncode == 0
    for name, args, error in (("two", [], "args is empty"), ("three", ["true"], "has processes")):
        changes = {"linux__cgroupsPath": f"/{PARENT}/one", "process__args": args}
        done = tool("create", "-b", tool.bundle(name, "true", **changes), name)
        assert tool.state("one")["status"] == "running"
        assert done.returncode == 1
        assert error in done.stderr


def test_exec_does_not_wait_for_a_paused_container(tool):
    directory = tool.bundle("one", "sleep 100")
    assert tool("create", "-b", directory, "one", **SILENT).returncode == 0
    assert tool("start", "one").returncode == 0
    assert tool("pause", "one").returncode == 0
    done = tool("exec", "one", "true", **SILENT | {"stderr": -1})
    assert done.returncode == 1
    assert "container one is paused" in done.stderr
    assert tool("resume", "one").returncode == 0
