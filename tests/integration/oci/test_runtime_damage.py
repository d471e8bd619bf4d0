"""Checks that `shoal-runtime` finds a container whose state.json is damaged."""

import json

import pytest

from common import linux_calls
from tests.integration.oci.oci_tool import SILENT, tool, wait_for_exit

__all__ = ["tool"]

pytestmark = pytest.mark.root


@pytest.mark.parametrize("damaged", ["", '{"id": "on'])
def test_a_container_with_a_damaged_state_file_can_be_stopped(tool, damaged):
    directory = tool.bundle("one", "sleep 100")
    assert tool("create", "-b", directory, "one", **SILENT).returncode == 0
    assert tool("start", "one").returncode == 0
    pid = tool.state("one")["pid"]
    (tool.root / "one/state.json").write_text(damaged)
    assert (tool.state("one")["status"], tool.state("one")["pid"]) == ("running", pid)
    assert [row["id"] for row in json.loads(tool("list", "-f", "json").stdout)] == ["one"]
    pidfd = linux_calls.pidfd_open(pid)
    assert tool("kill", "one", "KILL").returncode == 0
    wait_for_exit(pidfd)
    assert tool.state("one")["status"] == "stopped"
    assert tool("delete", "one").returncode == 0
