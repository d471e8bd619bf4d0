"""Tests the configuration that other OCI runtimes get."""

import contextlib
import os
from pathlib import Path
from typing import Any, cast
from unittest.mock import Mock

import pytest

from tests.unit.worker.runtime.fake_machine import FakeMachine
from worker.runtime import syscalls as sc
from worker.runtime.oci import bundle
from worker.runtime.shim import external_runtime
from worker.runtime.shim.external_runtime import ExternalRuntime
from worker.runtime.user_lookup import ResolvedUser


def test_unlimited_resources_are_unsigned_numbers() -> None:
    """The runtime runc refuses negative numbers."""
    config = bundle.convert_config(bundle.example_config(), "/b", "c", "")
    config["process"]["rlimits"] = [{"type": "RLIMIT_CORE", "soft": -1, "hard": -1}]
    theirs = external_runtime.standard_oci_config(
        config, ResolvedUser(0, 0, (0,), "/"), [], (64, 128)
    )
    assert theirs["process"]["rlimits"] == [
        {"type": "RLIMIT_CORE", "soft": 0xFFFFFFFFFFFFFFFF, "hard": 0xFFFFFFFFFFFFFFFF},
        {"type": "RLIMIT_NOFILE", "soft": 64, "hard": 128},
    ]


def test_an_unlimited_number_of_processes_is_left_out() -> None:
    """The runtime crun refuses the number -1, which Docker uses for no limit."""
    config = bundle.convert_config(bundle.example_config(), "/b", "c", "")
    for limit, wanted in ((-1, None), (5, {"limit": 5})):
        config["linux"]["resources"]["pids"] = {"limit": limit}
        theirs = external_runtime.standard_oci_config(
            config, ResolvedUser(0, 0, (0,), "/"), [], (64, 128)
        )
        assert theirs["linux"]["resources"].get("pids") == wanted


def test_the_first_process_of_a_short_container_is_not_reaped_during_the_start(
    tmp_path: Path,
) -> None:
    machine, unused = FakeMachine(tmp_path), cast(Any, None)
    container = machine.container
    machine.shim.containers[container.id] = container
    assert container.process is not None

    def reap_during_start() -> int:
        """Return the exit code of a new child, or 0 if it was reaped."""
        child = os.fork()
        if child == 0:
            os._exit(7)
        os.waitid(os.P_PID, child, os.WEXITED | os.WNOWAIT)
        external_runtime.ExternalRuntime(
            "", machine.timers, unused, machine.shim, unused, unused
        )._reap_strays()
        return os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])

    codes = []
    for container.process.report in (1, -1):
        process = os.fork()  # it must not reap the children of this test run
        if process == 0:
            with contextlib.suppress(ChildProcessError):
                os._exit(reap_during_start())
            os._exit(0)
        codes.append(os.waitstatus_to_exitcode(os.waitpid(process, 0)[1]))
    os.close(container.process.pidfd)
    machine.close()
    assert codes == [7, 0]


def test_a_failed_fork_leaves_no_console_socket(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sc, "prctl", Mock())
    launcher = Mock(run_in_child=Mock(side_effect=BlockingIOError))
    monkeypatch.chdir(tmp_path)  # the path of a socket must be short
    others = ExternalRuntime(".", Mock(), launcher, Mock(), Mock(), Mock())
    with pytest.raises(BlockingIOError):
        others.start(Mock(id="c", directory="."), Mock(runtime="crun"), Mock(), 1, -1)
    assert not list(tmp_path.glob("*.sock"))


def test_the_domain_name_becomes_a_sysctl() -> None:
    config = bundle.convert_config(bundle.example_config(), "/b", "c", "") | {
        "domainname": "a.test"
    }
    config["linux"]["sysctl"] = {"kernel.msgmax": "9"}
    theirs = external_runtime.standard_oci_config(
        config, ResolvedUser(0, 0, (0,), "/"), [], (64, 128)
    )
    assert theirs["linux"]["sysctl"] == {"kernel.domainname": "a.test", "kernel.msgmax": "9"}
    assert "domainname" not in theirs


@pytest.mark.parametrize(("given", "wanted"), [("HOME=", "HOME=/root"), ("HOME=/a", "HOME=/a")])
def test_an_empty_home_is_that_of_the_user(given: str, wanted: str) -> None:
    config = bundle.convert_config(bundle.example_config(), "/b", "c", "")
    config["process"]["env"] = [given, "A=b=c"]
    theirs = external_runtime.standard_oci_config(
        config, ResolvedUser(0, 0, (0,), "/root"), [], (64, 128)
    )
    assert theirs["process"]["env"] == [wanted, "A=b=c"]
