"""Runs containers with Podman and containerd, which use `shoal-runtime`."""

import json
import os
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.fakes.fake_node import busybox_root

pytestmark = pytest.mark.root
RUNTIME = f"{os.path.dirname(sys.executable)}/shoal-runtime"
IMAGE = "localhost/box:latest"
TRAP = "trap 'echo bye; exit 5' TERM; echo begun; while :; do sleep 0.05; done"


def need(*programs: str) -> None:
    missing = [program for program in programs if shutil.which(program) is None]
    if missing:
        pytest.skip(f"{missing} are not installed: make packages")


def run(*command: object) -> "subprocess.CompletedProcess[str]":
    return subprocess.run(
        [str(word) for word in command],
        capture_output=True, text=True, timeout=120, check=False, stdin=subprocess.DEVNULL,
    )  # fmt: skip


def until(text: str, *command: object) -> str:
    """Repeat `command` until `text` is in its output."""
    deadline = time.monotonic() + 60
    while text not in (output := run(*command).stdout):
        assert time.monotonic() < deadline, output
    return output


@pytest.fixture
def podman(tmp_path: Path) -> Iterator[list[str]]:
    """Return the podman command, with its own image and storage."""
    need("podman", "conmon")
    short = tempfile.mkdtemp(prefix="oci")  # podman accepts paths of at most 50 characters
    own = [f"--{name}={short}/{name}" for name in ("root", "runroot", "tmpdir")]
    command = ["podman", *own, "--cgroup-manager=cgroupfs", "--events-backend=file",
               f"--runtime={RUNTIME}"]  # fmt: skip
    busybox_root(tmp_path / "box")
    with tarfile.open(tmp_path / "box.tar", "w") as tar:
        tar.add(tmp_path / "box", ".")
    done = run(*command, "import", tmp_path / "box.tar", IMAGE)
    assert done.returncode == 0, done.stderr
    yield command
    run(*command, "rm", "--all", "--force", "--time=0")
    run("umount", f"{short}/root/overlay")
    shutil.rmtree(short)


USUAL = ("--network=none", "--security-opt=label=disable", "--ulimit=nofile=1024:1024",
         "--ulimit=nproc=1024:1024")  # fmt: skip


def test_podman_runs_containers_with_shoal_runtime(podman: list[str], tmp_path: Path) -> None:
    done = run(*podman, "run", "--rm", "--tty", *USUAL, IMAGE, "sh", "-c", "tty; exit 3")
    assert (done.returncode, done.stdout.strip()) == (3, "/dev/pts/0")
    assert run(*podman, "run", "--detach", "--name=a", *USUAL, IMAGE, "sh", "-c", TRAP).stdout
    until("begun", *podman, "logs", "a")
    done = run(*podman, "exec", "a", "sh", "-c", "echo in; exit 4")
    assert (done.returncode, done.stdout) == (4, "in\n")
    assert run(*podman, "pause", "a").returncode == 0
    assert run(*podman, "inspect", "--format={{.State.Status}}", "a").stdout == "paused\n"
    assert run(*podman, "unpause", "a").returncode == 0
    assert run(*podman, "stop", "--time=60", "a").returncode == 0
    assert run(*podman, "inspect", "--format={{.State.ExitCode}}", "a").stdout == "5\n"
    assert "bye" in run(*podman, "logs", "a").stdout
    assert run(*podman, "rm", "a").returncode == 0


@pytest.fixture
def device(tmp_path: Path) -> Iterator[str]:
    """Create a CDI device with a variable, a mount and a hook, and return its name."""
    log = {"path": "/bin/sh", "args": ["sh", "-c", f"/bin/cat > {tmp_path}/state"]}
    edits = {
        "env": ["GPU=all"],
        "mounts": [
            {"hostPath": f"{tmp_path}/library", "containerPath": "/srv", "options": ["bind"]}
        ],
        "hooks": [{"hookName": "createContainer", **log}],
    }
    kind = f"shoal.test/gpu{os.getpid()}"
    devices = [{"name": "one", "containerEdits": edits}]
    file = Path(f"/run/cdi/{kind.replace('/', '-')}.json")
    file.parent.mkdir(exist_ok=True)
    file.write_text(json.dumps({"cdiVersion": "0.5.0", "kind": kind, "devices": devices}))
    yield f"{kind}=one"
    file.unlink()


def test_podman_adds_a_cdi_device_to_a_container(
    podman: list[str], device: str, tmp_path: Path
) -> None:
    (tmp_path / "library").mkdir()
    (tmp_path / "library/so").write_text("here")
    done = run(*podman, "run", "--rm", f"--device={device}", *USUAL, IMAGE, "sh", "-c",
               "echo $GPU; cat /srv/so")  # fmt: skip
    assert (done.returncode, done.stdout) == (0, "all\nhere"), done.stderr
    assert json.loads((tmp_path / "state").read_text())["status"] == "creating"


def test_a_hook_of_podman_can_mount_files_into_the_container(
    podman: list[str], tmp_path: Path
) -> None:
    """GPU toolkits without CDI add their files in this way, under the container's root."""
    (tmp_path / "library").mkdir()
    (tmp_path / "library/so").write_text("here")
    mount = "PATH=/bin:/usr/bin:/sbin; pid=$(sed 's/.*\"pid\": *//; s/[^0-9].*//'); "
    mount += f"nsenter -t $pid -m mount --bind {tmp_path}/library $(cat {tmp_path}/place)"
    hook = {
        "version": "1.0.0",
        "hook": {"path": "/bin/sh", "args": ["sh", "-c", mount]},
        "when": {"always": True},
        "stages": ["prestart"],
    }
    (tmp_path / "hooks").mkdir()
    (tmp_path / "hooks/gpu.json").write_text(json.dumps(hook))
    podman = [*podman, f"--hooks-dir={tmp_path}/hooks"]
    made = run(*podman, "create", "--name=gpu", *USUAL, IMAGE, "cat", "/srv/so")
    assert made.returncode == 0, made.stderr
    (tmp_path / "place").write_text(run(*podman, "mount", "gpu").stdout.strip() + "/srv")
    done = run(*podman, "start", "--attach", "gpu")
    assert (done.returncode, done.stdout) == (0, "here"), done.stderr


@pytest.fixture
def containerd(tmp_path: Path) -> Iterator[list[str]]:
    """Return containerd's client, for a daemon that has an image."""
    need("containerd", "ctr")
    settings = tmp_path / "config.toml"
    settings.write_text(
        f"version = 2\nroot = '{tmp_path}/root'\nstate = '{tmp_path}/state'\n"
        "disabled_plugins = ['io.containerd.grpc.v1.cri']\n"
        f"[grpc]\naddress = '{tmp_path}/s'\n[ttrpc]\naddress = '{tmp_path}/t'\n"
    )
    with open(tmp_path / "log", "w") as log:
        daemon = subprocess.Popen(["containerd", "-c", settings], stdout=log, stderr=log)
    command = ["ctr", "--address", f"{tmp_path}/s"]
    try:
        until("Server", *command, "version")
        yield command
    finally:
        for name in run(*command, "task", "ls", "--quiet").stdout.split():
            run(*command, "task", "rm", "--force", name)
        for name in run(*command, "container", "ls", "--quiet").stdout.split():
            run(*command, "container", "rm", name)
        daemon.send_signal(signal.SIGTERM)
        daemon.wait(30)


def test_containerd_runs_containers_with_shoal_runtime(
    containerd: list[str], tmp_path: Path
) -> None:
    busybox_root(tmp_path / "box")
    start = [*containerd, "run", "--runc-binary", RUNTIME, "--env=PATH=/bin", "--rootfs"]
    name, box = f"c{os.getpid()}", tmp_path / "box"
    done = run(*start, "--rm", box, f"{name}-1", "sh", "-c", "echo hi; exit 3")
    assert (done.returncode, done.stdout) == (3, "hi\n"), done.stderr
    done = run(*start, "--rm", box, f"{name}-2", "nothing")
    assert 'exec: "nothing": executable file not found in $PATH' in done.stderr
    assert run(*start, "--detach", box, name, "sh", "-c", f"{TRAP} >&2").returncode == 0
    done = run(*containerd, "task", "exec", "--exec-id=e", name, "sh", "-c", "echo in; exit 4")
    assert (done.returncode, done.stdout) == (4, "in\n")
    assert run(*containerd, "task", "pause", name).returncode == 0
    until("PAUSED", *containerd, "task", "ls")
    assert run(*containerd, "task", "resume", name).returncode == 0
    assert "checkpoints are not supported" in run(*containerd, "task", "checkpoint", name).stderr
    assert run(*containerd, "task", "kill", "--signal=TERM", name).returncode == 0
    until("STOPPED", *containerd, "task", "ls")
    assert "exit with non-zero exit code 5" in run(*containerd, "task", "rm", name).stderr
