"""Checks that the daemon restarts with its new settings after `systemctl reload` (SIGHUP)."""

import os
import signal
from pathlib import Path

import pytest

from lab.cluster import Cluster
from lab.machine import Machine, wait_until
from lab.process import Process


def _start(cluster: Cluster) -> tuple[Machine, Process, Path]:
    """Start a machine. Return it with its daemon's process and settings file."""
    cluster.boot(1)
    machine = cluster.machines[0]
    machine.start_daemon()
    assert machine.daemon is not None
    return machine, machine.daemon, machine.directory / "shoald.toml"


def _wait_for_log(machine: Machine, text: str) -> None:
    wait_until(lambda: text in machine.log_tail(), f"the log says {text!r}", 60)


def test_sighup_loads_valid_settings_and_locks_no_manager(cluster: Cluster) -> None:
    one, daemon, settings = _start(cluster)
    one.api.post("/swarm/init", {"AdvertiseAddr": one.ip, "AutoLockManagers": True})
    key = one.api.get("/swarm/unlockkey")["UnlockKey"]
    before = settings.read_text()
    settings.write_text(f"{before}\nlabels = 7\n")
    os.kill(daemon.pid, signal.SIGHUP)
    wait_until(lambda: "the settings are not reloaded" in one.log_tail(), "it says why", 30)
    assert one.api.get("/info")["Labels"] == []
    settings.write_text(f'{before}\n[labels]\ncolour = "red"\n')
    os.kill(daemon.pid, signal.SIGHUP)
    wait_until(lambda: bool(one.api.get("/info")["Labels"]), "it starts anew", 60)
    assert one.api.get("/info")["Labels"] == ["colour=red"]
    assert one.daemon == daemon  # the daemon is still the same process
    assert one.api.get("/info")["Swarm"]["LocalNodeState"] == "active"
    assert key not in Path(f"/proc/{daemon.pid}/environ").read_text() + one.log_tail()
    one.stop_daemon()
    one.start_daemon()
    assert one.api.get("/info")["Swarm"]["LocalNodeState"] == "locked"
    one.api.post("/swarm/leave", force=True)  # the next tests use the same machine


def test_a_reload_with_a_wrong_setting_keeps_the_daemon_running(cluster: Cluster) -> None:
    one, daemon, settings = _start(cluster)
    before = settings.read_text()
    for wrong, says in (
        ('log_driver = "jsonfile"', "no log driver named 'jsonfile'"),
        ('log_level = "loud"', "log_level is 'loud'"),
        ('runtime = "rnc"', "runtime = 'rnc'"),
        ('userns_remap = "no-such-user"', "userns_remap = 'no-such-user'"),
        ('metrics_addr = "127.0.0.1:x"', "metrics_addr = '127.0.0.1:x'"),
    ):
        settings.write_text(f"{wrong}\n{before}")
        os.kill(daemon.pid, signal.SIGHUP)
        _wait_for_log(one, says)
        assert one.api.get("/info")["LoggingDriver"] == "json-file"
    settings.write_text(before)
    assert one.daemon == daemon


@pytest.mark.release_check
def test_a_node_in_a_cluster_keeps_its_address_without_listen_addr(cluster: Cluster) -> None:
    one, daemon, settings = _start(cluster)
    before = settings.read_text()
    one.api.post("/swarm/init", {"AdvertiseAddr": one.ip})
    for text, says in (
        (f'listen_addr = "0.0.0.0:2375"\n{before}', f"{one.ip}:2375"),
        (before, "this node keeps its listen address"),
    ):
        settings.write_text(text)
        os.kill(daemon.pid, signal.SIGHUP)
        _wait_for_log(one, says)
    wait_until(lambda: bool(one.api.get("/_ping")), "the API answers", 30)
    info = one.api.get("/info")["Swarm"]
    assert [each["Addr"] for each in info["RemoteManagers"]] == [f"{one.ip}:2375"]
