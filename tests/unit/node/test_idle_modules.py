"""Tests which modules a daemon outside a cluster loads, because each of them uses memory."""

import json
import subprocess
import sys

# Modules that are loaded only when they are needed. One careless import could load some of them.
NOT_LOADED = {
    "click",
    "common.docker.docker_plugins",
    "cryptography",
    "importlib.metadata",
    "manager",
    "node.membership.cluster_membership",
    "worker.agent",
    "worker.dockerfile",
    "worker.logdrivers.driver",
    "worker.runtime.shim.shim",
    "worker.volumes.plugin_driver",
    "yaml",
    "zstandard",
}
_LOADED = """
import json, sys
import node.main, node.api.app, node.daemon
print(json.dumps([*sys.modules]))
"""


def test_a_daemon_without_a_cluster_loads_no_unneeded_modules() -> None:
    found = subprocess.run([sys.executable, "-c", _LOADED], capture_output=True, check=True)
    loaded = set(json.loads(found.stdout))
    assert "node.daemon" in loaded
    assert not loaded & NOT_LOADED
