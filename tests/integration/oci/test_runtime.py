"""Calls `shoal-runtime` like other tools do, with a new process for each step."""

import datetime as dt
import json
import os
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from common import linux_calls
from tests.integration.oci.oci_tool import PARENT, SILENT, Tool, tool, wait_for_exit
from tests.support.inside import path_through_descriptors
from worker.runtime import cgroups
from worker.runtime.oci import commands
from worker.runtime.oci.containers import Containers

__all__ = ["tool"]

pytestmark = pytest.mark.root


def test_run_returns_the_output_and_exit_code(tool: Tool) -> None:
    directory = tool.bundle("one", "echo $$ $(hostname) $(id -u); cat /proc/self/status; exit 7")
    done = tool("run", "-b", directory, "one")
    assert (done.returncode, done.stderr) == (7, "")
    assert done.stdout.splitlines()[0] == "1 shoal 0"
    fields = dict(line.split(":", 1) for line in done.stdout.splitlines()[1:])
    assert fields["NoNewPrivs"].strip() == "1"
    assert int(fields["CapEff"], 16) == 1 << 29 | 1 << 5 | 1 << 10
    assert tool("state", "one").returncode == 1
    assert os.listdir(tool.root) == []


def test_a_cgroup_can_be_directly_below_the_top(tool: Tool) -> None:
    done = tool("run", "-b", tool.bundle("top", "exit 7", linux__cgroupsPath=f"/{PARENT}"), "top")
    assert (done.returncode, done.stderr) == (7, "")


def test_containers_run_on_machines_with_shared_mounts(tool: Tool) -> None:
    """systemd shares all mounts of a machine."""
    tool.prefix = ("unshare", "--mount", "--propagation", "shared")
    done = tool("run", "-b", tool.bundle("shared", "exit 7"), "shared")
    assert (done.returncode, done.stderr) == (7, "")


def test_a_container_can_be_created_started_paused_and_deleted(tool: Tool) -> None:
    output = tool.base / "output"
    directory = tool.bundle("two", "echo begun; trap 'exit 3' TERM; while :; do sleep 0.05; done")
    with open(output, "w") as file:
        command = [sys.executable, "-I", "-S", commands.__file__, "--root", tool.root, "create"]
        command += ["-b", directory, "--pid-file", tool.base / "pid", "two"]
        subprocess.run(command, stdout=file, stderr=file, check=True, timeout=30)
    shown = tool.state("two")
    assert shown["status"] == "created"
    assert shown["pid"] == int((tool.base / "pid").read_text())
    assert (shown["ociVersion"], shown["bundle"]) == ("1.1.0", str(directory))
    assert output.read_text() == ""
    assert "exists already" in tool("create", "-b", directory, "two").stderr
    pidfd = linux_calls.pidfd_open(shown["pid"])
    assert tool("start", "two").returncode == 0
    assert "is running, not created" in tool("start", "two").stderr
    assert tool.state("two")["status"] == "running"
    done = tool("exec", "two", "sh", "-c", "echo in $(hostname); exit 4")
    assert (done.stdout, done.returncode) == ("in shoal\n", 4)
    assert tool("pause", "two").returncode == 0
    assert tool.state("two")["status"] == "paused"
    assert tool("resume", "two").returncode == 0
    assert tool.state("two")["status"] == "running"
    assert shown["pid"] in json.loads(tool("ps", "--format", "json", "two").stdout)
    assert str(shown["pid"]) in tool("ps", "--format", "table", "two").stdout
    assert "stop it, or use --force" in tool("delete", "two").stderr
    assert tool("kill", "two", "TERM").returncode == 0
    wait_for_exit(pidfd)
    assert tool.state("two")["status"] == "stopped"
    assert "container not running" in tool("kill", "two", "KILL").stderr
    assert tool("delete", "two").returncode == 0
    assert output.read_text() == "begun\n"


@pytest.mark.parametrize(
    ("words", "text"),
    [
        (("kill", "--all", "ghost"), "container ghost does not exist"),
        (("ps", "ghost"), "container ghost does not exist"),
        (("exec", "ghost", "ls"), "container ghost does not exist"),
        (("kill", "--all", "ghost", "FLY"), "there is no signal 'FLY': give a name such as TERM"),
    ],
)
def test_errors_name_the_missing_container_or_signal(
    tool: Tool, words: tuple[str, ...], text: str
) -> None:
    done = tool(*words)
    assert done.returncode == 1
    assert done.stderr.startswith(f"shoal-runtime: {text}")


def test_update_changes_the_limits_of_a_container(tool: Tool) -> None:
    limits = {"memory": {"limit": 64 << 20}, "pids": {"limit": 33}}
    directory = tool.bundle("limited", "sleep 100", linux__resources=limits)
    assert tool("create", "-b", directory, "limited", **SILENT).returncode == 0
    group = cgroups.detect().usage(f"{PARENT}/limited")
    assert (group.memory_limit, group.pids_limit) == (64 << 20, 33)
    changed = json.dumps({"memory": {"limit": 32 << 20}})
    assert tool("update", "limited", input=changed).returncode == 0
    assert cgroups.detect().usage(f"{PARENT}/limited").memory_limit == 32 << 20


def test_hooks_run_at_their_points_and_get_the_containers_state(tool: Tool) -> None:
    """`createContainer` and `startContainer` run in the container's namespaces.

    The other hooks run in those of the machine. `startContainer` also has the container's root
    directory.
    """
    log = tool.base / "log"
    host = f"(echo $KIND $(cat /proc/sys/kernel/hostname); cat; echo) >> {log}"

    def hook(kind: str, script: str) -> list[dict[str, Any]]:
        return [{"path": "/bin/sh", "args": ["sh", "-c", script], "env": [f"KIND={kind}"]}]

    kinds = ("prestart", "createRuntime", "createContainer", "poststart", "poststop")
    hooks = {kind: hook(kind, f"PATH=/bin:/usr/bin; {host}") for kind in kinds}
    inside = "PATH=/bin; test -d /srv && cat > /tmp/state"
    hooks["startContainer"] = hook("startContainer", inside)
    seen = f"PATH=/bin:/usr/bin; {host}; touch {tool.base}/hooked/rootfs/tmp/seen"
    hooks["poststart"] = hook("poststart", seen)
    script = "cat /tmp/state; until test -e /tmp/seen; do sleep 0.05; done"
    directory = tool.bundle(
        "hooked", script, hooks=hooks, root__readonly=False, annotations={"a": "b"}
    )
    done = tool("run", "-b", directory, "hooked")
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["status"] == "created"
    lines = log.read_text().splitlines()
    heads, states = lines[::2], [json.loads(line) for line in lines[1::2]]
    machine = socket.gethostname()
    assert heads == [
        f"prestart {machine}", f"createRuntime {machine}", "createContainer shoal",
        f"poststart {machine}", f"poststop {machine}",
    ]  # fmt: skip
    assert [state["status"] for state in states] == [
        "creating", "creating", "creating", "running", "stopped",
    ]  # fmt: skip
    assert all(state["annotations"] == {"a": "b"} for state in states)


@pytest.mark.parametrize("kind", ["prestart", "createRuntime", "createContainer"])
def test_a_failing_hook_ends_the_creation_and_leaves_no_container(tool: Tool, kind: str) -> None:
    script = "echo because >&2; exit 5"
    hooks = {kind: [{"path": "/bin/sh", "args": ["sh", "-c", script]}]}
    directory = tool.bundle("failing", "true", hooks=hooks)
    done = tool("create", "-b", directory, "failing")
    assert done.returncode != 0
    assert f"{kind} hook /bin/sh ended with 5: because" in done.stderr
    assert os.listdir(tool.root) == []


def test_a_hook_can_mount_files_into_the_container(tool: Tool) -> None:
    """GPU toolkits add their libraries in this way, below the container's root directory."""
    lent = tool.base / "lent"
    lent.mkdir()
    (lent / "library").write_text("here")
    target = tool.base / "gpu/rootfs/srv"
    mount = "PATH=/bin:/usr/bin:/sbin; pid=$(sed 's/.*\"pid\": *//; s/[^0-9].*//')"
    mount += f"; nsenter -t $pid -m mount --bind {lent} {target}"
    hooks = {"createRuntime": [{"path": "/bin/sh", "args": ["sh", "-c", mount]}]}
    done = tool("run", "-b", tool.bundle("gpu", "cat /srv/library", hooks=hooks), "gpu")
    assert (done.stdout, done.stderr) == ("here", "")


def test_poststop_hooks_run_after_a_failed_creation(tool: Tool) -> None:
    log = tool.base / "log"
    hooks = {"poststop": [{"path": "/bin/sh", "args": ["sh", "-c", f"cat > {log}"]}]}
    directory = tool.bundle("failing", "true", hooks=hooks, process__args=["nothing"])
    assert tool("create", "-b", directory, "failing").returncode != 0
    assert json.loads(log.read_text())["status"] == "stopped"


def test_an_id_is_free_again_after_a_creation_that_was_killed(tool: Tool) -> None:
    directory = tool.bundle("stuck", "true")
    (tool.root / "stuck").mkdir(parents=True)
    assert tool("run", "-b", directory, "stuck").returncode == 0
    (tool.root / "stuck").mkdir()
    assert "does not exist" in tool("delete", "stuck").stderr
    for _ in range(2):  # with --force, deleting a container that does not exist is no error
        assert tool("delete", "--force", "stuck").returncode == 0
    assert os.listdir(tool.root) == []


def test_an_id_is_free_again_after_a_deletion_that_was_killed(
    tool: Tool, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = tool.bundle("cut", "true")
    assert tool("create", "-b", directory, "cut", **SILENT).returncode == 0

    def killed(*_: object, **__: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(shutil, "rmtree", killed)
    with pytest.raises(KeyboardInterrupt):
        Containers(str(tool.root), cgroups.detect()).delete("cut", force=True)
    assert tool("run", "-b", directory, "cut").returncode == 0


def test_the_default_options_of_podman_and_conmon_work(tool: Tool) -> None:
    """Podman wants a tmpfs to start with the image's files. conmon wants no new keyring."""
    directory = tool.bundle("podman", "ls /etc; umask; stat -c %a /etc")
    config = json.loads((directory / "config.json").read_text())
    config["process"]["user"]["umask"] = 0o077
    options = ["nosuid", "nodev", "ro", "tmpcopyup"]
    config["mounts"].append({"destination": "/etc", "type": "tmpfs", "options": options})
    (directory / "config.json").write_text(json.dumps(config))
    (directory / "rootfs/etc").mkdir(exist_ok=True)
    (directory / "rootfs/etc").chmod(0o750)
    (directory / "rootfs/etc/only").write_text("x")
    done = tool("run", "--no-new-keyring", "-b", directory, "podman")
    assert done.stderr == ""
    lines = done.stdout.splitlines()
    assert "only" in lines
    assert lines[-2:] == ["0077", "750"]
    assert "createRuntime" in json.loads(tool("features").stdout)["hooks"]


@pytest.mark.parametrize("by", ["systemd", "exec"])
def test_open_files_are_passed_on_to_a_container(tool: Tool, by: str) -> None:
    """Containers can get sockets from systemd, and descriptors that `exec` should keep."""
    ours, theirs = socket.socketpair()
    command = [sys.executable, "-I", "-S", commands.__file__, "--root", str(tool.root)]
    script = "echo $LISTEN_FDS $LISTEN_PID >&3"
    if by == "systemd":
        command += ["run", "-b", str(tool.bundle("handed", script)), "handed"]
    else:
        assert tool("create", "-b", tool.bundle("handed", "sleep 100"), "handed", **SILENT)
        assert tool("start", "handed").returncode == 0
        command += ["exec", "--preserve-fds", "1", "handed", "sh", "-c", script]
    start = f'exec 3<&{theirs.fileno()}; LISTEN_FDS=1 LISTEN_PID=$$ exec "$@"'
    with ours, theirs:
        done = subprocess.run(
            ["bash", "-c", start, "bash", *command],
            pass_fds=[theirs.fileno()], timeout=30, check=False, capture_output=True,
        )  # fmt: skip
        assert (done.returncode, done.stderr) == (0, b"")
        assert ours.recv(100) == (b"1 1\n" if by == "systemd" else b"\n")


def test_run_prints_that_a_program_has_the_wrong_format(tool: Tool) -> None:
    directory = tool.bundle("broken", "", process__args=["/program"])
    (directory / "rootfs/program").write_bytes(b"\x7fELF")
    (directory / "rootfs/program").chmod(0o755)
    done = tool("run", "-b", directory, "broken")
    assert (done.returncode, done.stdout) == (126, "")
    assert "exec /program: exec format error" in done.stderr


def test_create_reports_a_limit_that_the_kernel_refuses(tool: Tool) -> None:
    limits = [{"type": "RLIMIT_NOFILE", "soft": 1 << 40, "hard": 1 << 40}]
    done = tool("create", "-b", tool.bundle("many", "true", process__rlimits=limits), "many")
    assert done.returncode != 0
    assert "RLIMIT_NOFILE = 1099511627776:1099511627776" in done.stderr


def test_events_shows_resource_use_and_checkpoint_is_refused(tool: Tool) -> None:
    limits = {"memory": {"limit": 64 << 20}}
    directory = tool.bundle("used", "sleep 100", linux__resources=limits)
    assert tool("run", "-d", "-b", directory, "used", **SILENT).returncode == 0
    (line,) = tool("events", "--stats", "used").stdout.splitlines()
    event = json.loads(line)
    assert (event["type"], event["id"]) == ("stats", "used")
    assert event["data"]["memory"]["usage"]["limit"] == 64 << 20
    assert event["data"]["cpu"]["usage"]["total"] > 0
    (row,) = json.loads(tool("list", "--format", "json").stdout)
    assert row["rootfs"] == f"{directory}/rootfs"
    assert dt.datetime.fromisoformat(row["created"]).timestamp() == row["created_ns"] // 10**9
    assert "give a positive duration" in tool("events", "--interval", "5x", "used").stderr
    refused = tool("--log", tool.base / "log", "checkpoint", "--image-path", "x", "used")
    assert refused.returncode == 1
    assert "checkpoints are not supported" in (tool.base / "log").read_text()


def test_a_hook_is_ended_after_its_timeout(tool: Tool) -> None:
    hooks = {"prestart": [{"path": "/bin/sleep", "args": ["sleep", "50"], "timeout": 1}]}
    done = tool("create", "-b", tool.bundle("slow", "true", hooks=hooks), "slow")
    assert "took longer than 1 s" in done.stderr


def test_a_terminal_goes_to_the_console_socket(tool: Tool) -> None:
    directory = tool.bundle("tty", "test -t 0 && tty", process__terminal=True)
    assert "--console-socket" in tool("create", "-b", directory, "tty").stderr
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(tool.base / "c.sock"))
        listener.listen()
        listener.settimeout(20)
        done = tool("create", "-b", directory, "--console-socket", tool.base / "c.sock", "tty")
        assert done.returncode == 0, done.stderr
        peer, _ = listener.accept()
        with peer:
            _, fds, _, _ = socket.recv_fds(peer, 16, 1)
    assert tool("start", "tty").returncode == 0
    shown = b""
    while b"\n" not in shown:
        shown += os.read(fds[0], 100)
    os.close(fds[0])
    assert shown == b"/dev/pts/0\r\n"


def test_the_seccomp_profile_of_a_bundle_applies(tool: Tool) -> None:
    profile = {
        "defaultAction": "SCMP_ACT_ALLOW",
        "syscalls": [{"names": ["mkdir"], "action": "SCMP_ACT_ERRNO", "errnoRet": 95}],
    }
    directory = tool.bundle(
        "filtered", "mkdir /tmp/x", linux__seccomp=profile, root__readonly=False
    )
    assert "not supported" in tool("run", "-b", directory, "filtered").stderr


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"process__args": ["nothing"]}, 'exec: "nothing": executable file not found'),
        ({"linux__cgroupsPath": "a.slice:b:c"}, "systemd's cgroups are not supported"),
        ({"linux__rootfsPropagation": "shared"}, "rootfsPropagation"),
        ({"ociVersion": "2.0"}, "ociVersion '2.0'"),
        ({"process__rlimits": [{"type": "RLIMIT_X", "soft": 1, "hard": 1}]}, "RLIMIT_X"),
        ({"linux__seccomp": {"defaultAction": "?"}}, "defaultAction = '?'"),
        ({"root__path": "missing"}, "missing"),
    ],
)
def test_an_invalid_bundle_is_refused_with_the_reason(
    tool: Tool, changes: dict[str, Any], text: str
) -> None:
    directory = tool.bundle("bad", "true", **changes)
    log = tool.base / "log"
    done = tool("--log", log, "--log-format", "json", "create", "-b", directory, "bad")
    assert done.returncode != 0
    assert text in done.stderr
    assert text in json.loads(log.read_text())["msg"]
    assert os.listdir(tool.root) == []


def test_an_unavailable_apparmor_profile_is_reported(tool: Tool) -> None:
    """The kernel has no AppArmor, or lacks the profile."""
    directory = tool.bundle("profiled", "true", process__apparmorProfile="x")
    assert "AppArmor profile 'x'" in tool("run", "-b", directory, "profiled").stderr


def test_run_passes_on_signals_to_the_container(tool: Tool) -> None:
    directory = tool.bundle("fore", "trap 'exit 5' USR1; echo up; while :; do sleep 0.05; done")
    command = [sys.executable, "-I", "-S", commands.__file__, "--root", str(tool.root), "run"]
    with subprocess.Popen(
        [*command, "-b", str(directory), "fore"], stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "up\n"
        process.send_signal(signal.SIGUSR1)
        assert process.wait(20) == 5


def test_a_container_cannot_change_the_program_that_starts_it(tool: Tool) -> None:
    """The installed tool runs an interpreter from a read-only mount."""
    directory = tool.bundle("exe", "sleep 100")
    script = Path(sys.executable).with_name("shoal-runtime")
    done = subprocess.run(
        [script, "--root", tool.root, "create", "-b", directory, "exe"],
        **SILENT, check=False, timeout=30,
    )  # fmt: skip
    assert done.returncode == 0
    exe = f"/proc/{tool.state('exe')['pid']}/exe"
    assert os.statvfs(exe).f_flag & os.ST_RDONLY


def test_a_program_of_the_machine_is_not_found_through_a_descriptor(tool: Tool) -> None:
    env = [path_through_descriptors(tool.base)]
    directory = tool.bundle("one", "", process__args=["outside"], process__env=env)
    assert "not found" in tool("run", "-b", directory, "one").stderr


def test_an_exec_finds_no_program_of_the_machine_through_a_descriptor(tool: Tool) -> None:
    assert tool("run", "-d", "-b", tool.bundle("one", "sleep 100"), "one", **SILENT).returncode == 0
    path = path_through_descriptors(tool.base)
    directory = os.open(tool.base, os.O_RDONLY)
    try:
        done = tool("exec", "--env", path, "one", "outside", pass_fds=(directory,))
    finally:
        os.close(directory)
    assert "not found" in done.stderr


@pytest.mark.parametrize(
    ("rules", "text"),
    [
        ([], "not permitted"),
        ([{"allow": True, "type": "c", "major": 1, "minor": 201, "access": "r"}], "not permitted"),
        ([{"allow": True, "access": "rwm"}], "No such device"),
    ],
)
def test_a_device_is_refused_unless_a_rule_allows_it(
    tool: Tool, rules: list[dict[str, Any]], text: str
) -> None:
    device = {"path": "/dev/none", "type": "c", "major": 1, "minor": 200}  # it has no driver
    directory = tool.bundle(
        "one",
        "cat /dev/null && cat /dev/none",
        linux__devices=[device],
        linux__resources__devices=rules,
    )
    done = tool("run", "-b", directory, "one")
    assert "/dev/none" in done.stderr
    assert text in done.stderr


def test_a_parent_cgroup_keeps_its_limits_without_containers(tool: Tool) -> None:
    hierarchy = cgroups.detect()
    hierarchy.create(PARENT, {"memory": {"limit": 256 << 20}})
    try:
        assert tool("run", "-b", tool.bundle("one", "true"), "one").returncode == 0
        assert tool("create", "-b", tool.base / "one", "one", **SILENT).returncode == 0
        assert hierarchy.usage(PARENT).memory_limit == 256 << 20
    finally:
        tool("delete", "--force", "one")
        hierarchy.remove(PARENT)


def test_a_new_network_namespace_has_its_loopback_interface_up(tool: Tool) -> None:
    done = tool("run", "-b", tool.bundle("lo", "cat /sys/class/net/lo/flags"), "lo")
    assert int(done.stdout, 16) & 1


def test_an_exec_has_the_containers_limits_unless_it_names_others(tool: Tool) -> None:
    limits = [{"type": "RLIMIT_NOFILE", "soft": 77, "hard": 77}]
    directory = tool.bundle("one", "sleep 100", process__rlimits=limits, process__oomScoreAdj=777)
    assert tool("run", "-d", "-b", directory, "one", **SILENT).returncode == 0
    script = "ulimit -n; cat /proc/self/oom_score_adj; grep CapEff /proc/self/status"
    file = tool.base / "process.json"
    file.write_text(json.dumps({"args": ["sh", "-c", script], "env": ["PATH=/bin"]}))
    shown = tool("exec", "-p", file, "one").stdout.split()
    assert shown == ["77", "777", "CapEff:", "0000000020000420"]


@pytest.mark.parametrize("flags", [(), ("--all",)])
def test_a_paused_container_can_be_killed(tool: Tool, flags: tuple[str, ...]) -> None:
    assert tool("run", "-d", "-b", tool.bundle("one", "sleep 100"), "one", **SILENT).returncode == 0
    pidfd = linux_calls.pidfd_open(tool.state("one")["pid"])
    assert tool("pause", "one").returncode == 0
    assert tool("kill", *flags, "one", "KILL").returncode == 0
    assert tool.state("one")["status"] != "paused"
    wait_for_exit(pidfd)
