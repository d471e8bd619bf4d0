"""Runs `shoal` commands for containers, images and volumes on one machine."""

import io
import os
import pty
import signal
import subprocess
import sys
import tarfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from lab import images
from lab.cluster import Cluster
from tests.support.lab.docker_cli import Docker

pytestmark = [pytest.mark.root, pytest.mark.timeout(120)]
BOX = "box:1"


@pytest.fixture(scope="module")
def shoal(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Docker:
    cluster.boot(1)
    program = str(Path(sys.executable).with_name("shoal"))
    shoal = Docker(program, cluster.machines[0], tmp_path_factory.mktemp("home"))
    archive = images.busybox(tmp_path_factory.mktemp("images") / "box.tar", name=BOX)
    shoal("image", "load", data=archive.read_bytes())
    return shoal


@pytest.fixture
def box(shoal: Docker, request: pytest.FixtureRequest) -> Iterator[str]:
    """Start a container with the name of the test."""
    name = request.node.name
    shoal("container", "run", "-d", "--name", name, "--init", BOX, "sleep", "1000")
    yield name
    shoal("container", "rm", "-f", name)


def test_run_passes_on_input_output_and_exit_code(shoal: Docker) -> None:
    run = ("container", "run", "--rm")
    assert shoal(*run, "-i", BOX, "cat", data=b"sent") == "sent"
    assert shoal.run(*run, BOX, "sh", "-c", "exit 3").returncode == 3
    assert shoal.run(*run, BOX, "nosuch").returncode == 127
    assert shoal.run(*run, BOX, "/etc/passwd").returncode == 126
    assert shoal.run(*run, "--memory", "1k", BOX, "true").returncode == 125
    assert shoal("container", "ls", "-a", "-q") == ""


@pytest.mark.parametrize("verb", ["run", "attach"])
def test_the_detach_keys_end_the_command_but_not_the_container(shoal: Docker, verb: str) -> None:
    make = ("-i", "-t", "--name", "left", BOX, "cat")
    if verb == "attach":
        shoal("container", "start", shoal("container", "create", *make))
    ours, theirs = pty.openpty()
    command = [shoal.program, "container", verb, *(make if verb == "run" else ("left",))]
    client = subprocess.Popen(command, env=shoal.env, stdin=theirs, stdout=theirs, stderr=theirs)
    os.close(theirs)
    os.write(ours, b"typed\r")
    seen = b""
    # the terminal itself may show the typed text, and then the container shows it again
    while seen.count(b"typed") < 2:
        seen += os.read(ours, 4096)
    os.write(ours, b"\x10\x11")
    assert client.wait(60) == 0, seen
    os.close(ours)
    assert shoal("container", "inspect", "-f", "{{.State.Status}}", "left") == "running"
    shoal("container", "rm", "-f", "left")


def test_run_applies_its_flags_to_the_container(shoal: Docker) -> None:
    lender = shoal("container", "create", "-v", "/lent", "--name", "lender", BOX)
    flags = (
        "--add-host", "far:192.0.2.9", "--group-add", "7", "--sysctl", "kernel.msgmax=9999",
        "--ulimit", "nofile=50:60", "--shm-size", "1m", "--volumes-from", "lender:ro",
        "--dns", "192.0.2.1", "--health-cmd", "true", "--health-interval", "9s", "-P",
    )  # fmt: skip
    script = """
        grep far /etc/hosts; id -G; cat /proc/sys/kernel/msgmax; ulimit -n; ulimit -Hn
        df -k /dev/shm | tail -1 | awk '{print $2}'; touch /lent/f 2>/dev/null || echo read-only
    """
    shoal("container", "run", "--name", "told", *flags, BOX, "sh", "-c", script)
    told = shoal("container", "logs", "told").split()
    assert told == ["192.0.2.9", "far", "0", "7", "9999", "50", "60", "1024", "read-only"]
    form = "{{json .HostConfig.Dns}} {{json .Config.Healthcheck}} {{.HostConfig.PublishAllPorts}}"
    assert shoal("container", "inspect", "-f", form, "told") == (
        '["192.0.2.1"] {"Interval":9000000000,"Test":["CMD-SHELL","true"]} true'
    )
    refused = shoal.refused("container", "run", "--ulimit", "nofile", BOX)
    assert "'nofile': write NAME=SOFT[:HARD]" in refused
    shoal("container", "rm", "-v", "told", lender)


@pytest.mark.parametrize(("takes", "times", "code"), [(True, 1, 9), (False, 3, 130)])
def test_ctrl_c_sends_a_signal_to_the_container(
    shoal: Docker, takes: bool, times: int, code: int
) -> None:
    """If the container ignores Ctrl-C, the command ends after the third time."""
    script = (
        f"trap '{'exit 9' if takes else 'echo no'}' INT; echo up; while :; do sleep 9 & wait; done"
    )
    command = ("container", "run", "--rm", "--name", "interrupted", BOX, "sh", "-c", script)
    with shoal.start(*command) as run:
        assert run.stdout is not None
        for _ in range(times):
            assert run.stdout.readline().strip() in ("up", "no")
            run.send_signal(signal.SIGINT)
        assert run.wait(60) == code
    left = shoal("container", "ls", "-a", "-q")
    assert bool(left) != takes
    if left:
        shoal("container", "rm", "-f", "interrupted")


def test_start_attached_passes_on_input_output_and_exit_code(shoal: Docker) -> None:
    command = ("sh", "-c", "read word; echo got $word; echo bad >&2; exit 4")
    shoal("create", "-i", "--name", "again", BOX, *command)
    for word in (b"one\n", b"two\n"):
        done = shoal.run("start", "-a", "-i", "again", data=word)
        assert (done.returncode, done.stdout) == (4, f"got {word.decode()}")
        assert done.stderr == "bad\n"
    assert "one container at a time" in shoal.refused("start", "-a", "again", "again")
    shoal("rm", "again")
    only = shoal.run("run", "--rm", "-a", "stderr", BOX, "sh", "-c", "echo out; echo err >&2")
    assert (only.stdout, only.stderr) == ("", "err\n")


def in_shell(shoal: Docker, script: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        ["bash", "-o", "pipefail", "-c", script], env=shoal.env, stdin=subprocess.DEVNULL,
        capture_output=True, text=True, check=False, timeout=60,
    )  # fmt: skip


def test_run_and_exec_pass_on_more_input_than_a_pipe_holds(
    shoal: Docker, box: str, tmp_path: Path
) -> None:
    """A command can send much more input than a pipe holds.

    A process that writes output while it reads gets all input.

    If a process reads nothing, the command still ends normally.
    """
    file = tmp_path / "sent"
    file.write_bytes(os.urandom(1 << 20) * 16)
    for words in (f"exec -i {box}", f"run -i --rm {BOX}"):
        for given in (f"<{file} {shoal.program}", f"cat {file} | {shoal.program}"):
            done = in_shell(shoal, f"{given} {words} cat | cmp - {file}")
            assert (done.returncode, done.stdout, done.stderr) == (0, "", "")
            done = in_shell(shoal, f"{given} {words} sh -c 'echo seen; exit 3'")
            assert (done.returncode, done.stdout, done.stderr) == (3, "seen\n", "")


@pytest.mark.parametrize(
    ("streams", "code", "said"),
    [
        ("| head -n 1", 0, ""),
        (">&-", 0, ""),
        ("<&- >&- 2>&-", 0, ""),
        (">/dev/full", 1, "Error: cannot write the output: No space left on device\n"),
    ],
)
def test_commands_handle_a_closed_or_full_output(
    shoal: Docker, streams: str, code: int, said: str
) -> None:
    for words in (f"run -i --rm {BOX} seq 200000", "images"):
        done = in_shell(shoal, f"{shoal.program} {words} {streams}")
        is_cut = "head" in streams and words != "images"  # the container's exit code is unknown
        assert (done.returncode, done.stderr) == (141 if is_cut else code, said), words


def test_run_pulls_an_image_as_pull_and_platform_say(shoal: Docker) -> None:
    """Nothing listens at the registry's address, so each pull fails."""
    image = "127.0.0.1:1/box:1"
    shoal("image", "tag", BOX, image)
    assert "No such image" in shoal.refused("run", "--pull", "never", "127.0.0.1:1/nosuch", "true")
    assert "registry" in shoal.refused("run", "--pull", "always", image, "true")
    assert "registry" in shoal.refused("run", "--platform", "linux/s390x", image, "true")
    shoal("run", "--rm", image, "true")
    shoal("image", "rm", image)


def test_run_dit_and_exec_dit_need_no_terminal(shoal: Docker) -> None:
    shoal("container", "run", "-d", "-i", "-t", "--name", "script", BOX, "sh")
    shoal("container", "exec", "-d", "-i", "-t", "script", "sh")
    assert "leave out --tty" in shoal.refused("container", "run", "-i", "-t", BOX, "sh")
    assert "leave out --tty" in shoal.refused("container", "exec", "-i", "-t", "script", "sh")
    shoal("container", "rm", "-f", "script")


def test_exec_applies_env_file_workdir_and_privileged(
    shoal: Docker, box: str, tmp_path: Path
) -> None:
    (tmp_path / "env").write_text("A=b  c \n")
    flags = ("--env-file", str(tmp_path / "env"), "-w", "/tmp")
    assert shoal("exec", *flags, box, "sh", "-c", 'echo "[$A] $(pwd)"') == "[b  c ] /tmp"
    mount = (box, "mount", "-t", "tmpfs", "none", "/tmp")
    assert "denied" in shoal.refused("exec", *mount)
    shoal("exec", "--privileged", *mount)


def test_lifecycle_commands_change_a_running_container(shoal: Docker, box: str) -> None:
    shoal("container", "pause", box)
    assert "already paused" in shoal.refused("container", "pause", box)
    shoal("container", "unpause", box)
    shoal("container", "rename", box, "other")
    shoal("container", "rename", "other", box)
    assert "shoal-init" in shoal("container", "top", box)
    assert "COMMAND" not in shoal("container", "top", box, "-o", "pid,user")
    assert box in shoal("container", "stats", "--no-stream")
    shoal("container", "update", "-m", "64m", "--pids-limit", "50", box)
    assert "64MiB" in shoal("container", "stats", "--no-stream", box)
    shoal("container", "kill", "-s", "KILL", box)
    assert shoal("container", "wait", box) == "137"
    shoal("container", "start", box)
    shoal("container", "restart", "-t", "0", box)
    shoal("container", "stop", "--timeout", "0", box)


def test_cp_copies_files_into_and_out_of_a_container(
    shoal: Docker, box: str, tmp_path: Path
) -> None:
    cp = ("container", "cp")
    (tmp_path / "here/sub").mkdir(parents=True)
    (tmp_path / "here/sub/f").write_text("sent")
    for target, inside in (("/tmp/new", "new/sub/f"), ("/tmp", "here/sub/f")):
        shoal(*cp, str(tmp_path / "here"), f"{box}:{target}")
        assert shoal("container", "exec", box, "cat", f"/tmp/{inside}") == "sent"
    shoal(*cp, f"{box}:/tmp/here/.", str(tmp_path / "back"))
    assert (tmp_path / "back/sub/f").read_text() == "sent"
    shoal(*cp, f"{box}:/tmp/here/sub/f", str(tmp_path / "one"))
    assert (tmp_path / "one").read_text() == "sent"
    assert "nosuch" in shoal.refused(*cp, f"{box}:/nosuch", str(tmp_path))
    assert "no directory" in shoal.refused(*cp, str(tmp_path / "one"), f"{box}:/no/")
    assert "A /tmp/new/sub/f" in shoal("container", "diff", box)
    shoal("container", "export", "-o", str(tmp_path / "all.tar"), box)
    with tarfile.open(tmp_path / "all.tar") as tar:
        assert "tmp/new/sub/f" in tar.getnames()


def test_cp_copies_links_or_with_follow_link_their_targets(
    shoal: Docker, box: str, tmp_path: Path
) -> None:
    (tmp_path / "file").write_text("sent")
    (tmp_path / "link").symlink_to("file")
    shoal("exec", box, "sh", "-c", "echo x >/tmp/old; chown 7:8 /tmp/old; ln -s /tmp/old /to")
    shoal("cp", str(tmp_path / "link"), f"{box}:/tmp")
    shoal("cp", "-L", str(tmp_path / "link"), f"{box}:/tmp/followed")
    told = shoal("exec", box, "sh", "-c", "readlink /tmp/link; cat /tmp/followed")
    assert told.split() == ["file", "sent"]
    shoal("cp", f"{box}:/to", str(tmp_path / "as-it-is"))
    assert os.readlink(tmp_path / "as-it-is") == "/tmp/old"
    shoal("cp", "-a", "-L", f"{box}:/to", str(tmp_path))
    found = (tmp_path / "to").lstat()
    assert (found.st_uid, found.st_gid, found.st_size) == (7, 8, 2)
    shoal("cp", str(tmp_path / "file"), f"{box}:/to")  # the file is written to the link's target
    assert shoal("exec", box, "sh", "-c", "readlink /to; cat /tmp/old").split() == [
        "/tmp/old",
        "sent",
    ]
    assert "needs a directory" in shoal.refused("cp", f"{box}:/tmp/old/.", str(tmp_path))


def test_limits_above_the_machines_cpus_are_refused(shoal: Docker, box: str) -> None:
    """No container is created."""
    for flags in (("--cpus", "100000"), ("--cpuset-cpus", "9998")):
        assert "available" in shoal.refused("create", "--name", "wide", *flags, BOX)
        assert "available" in shoal.refused("update", *flags, box)
    assert "No such container" in shoal.refused("rm", "wide")


def test_commit_creates_an_image_with_the_changes(shoal: Docker, box: str, tmp_path: Path) -> None:
    """With `shoal commit -c`, ENV adds variables to the new image, or replaces them."""
    shoal("container", "exec", box, "touch", "/made")
    changes = ("-c", "ENV A=b", "-c", "ENV PATH=/bin")
    shoal("container", "commit", "-m", "why", *changes, box, "made:1")
    said = shoal("container", "run", "--rm", "made:1", "sh", "-c", "ls /made; echo $A $PATH")
    assert said.split() == ["/made", "b", "/bin"]
    assert "why" in shoal("image", "history", "made:1")
    shoal("image", "tag", "made:1", "made:2")
    # without a tag in the command, the archive has all tags of the image
    shoal("image", "save", "-o", str(tmp_path / "made.tar"), "made")
    assert shoal("load", "-q", "-i", str(tmp_path / "made.tar")).splitlines() == [
        "Loaded image: made:1", "Loaded image: made:2",
    ]  # fmt: skip
    with tarfile.open(tmp_path / "made.tar") as tar:
        manifest = tar.extractfile("manifest.json")
        assert manifest is not None
        assert b"made:2" in io.BytesIO(manifest.read()).getvalue()
    shoal("image", "rm", "made:1", "made:2")


def test_build_applies_resource_limits(shoal: Docker, tmp_path: Path) -> None:
    (tmp_path / "Dockerfile").write_text(f"FROM {BOX}\nRUN test $(ulimit -n) = 77\n")
    flags = ("--ulimit", "nofile=77", "-m", "64m", "--cpuset-cpus", "0", "--rm", "--force-rm")
    shoal("build", *flags, "--iidfile", str(tmp_path / "id"), "-t", "limited", str(tmp_path))
    built = (tmp_path / "id").read_text()
    assert shoal("images", "--no-trunc", "-q", "limited") == built
    shoal("rmi", "limited")


def test_prune_removes_unused_containers_volumes_and_images(shoal: Docker) -> None:
    shoal("volume", "create", "kept")
    shoal("container", "run", "--name", "left", "-v", "kept:/v", BOX, "touch", "/v/f")
    assert shoal("volume", "ls", "-q") == "kept"
    assert "in use" in shoal.refused("volume", "rm", "kept")
    assert "Volumes" in shoal("system", "df")
    listed = shoal("system", "df", "-v")
    assert all(name in listed for name in ("left", "kept", BOX)), listed
    shoal("system", "prune", "-f")
    assert shoal("container", "ls", "-a", "-q") == ""
    assert shoal("volume", "inspect", "kept")
    assert "kept" in shoal("volume", "prune", "-a", "-f")
    assert "Total reclaimed space" in shoal("image", "prune", "-f")
    assert shoal("volume", "ls", "-q") == ""


def test_start_attached_does_not_remove_a_paused_container(shoal: Docker) -> None:
    shoal("run", "-d", "--rm", "--name", "frozen", BOX, "sleep", "1000")
    shoal("pause", "frozen")
    assert "paused" in shoal.refused("start", "-a", "frozen")
    assert shoal("inspect", "-f", "{{.State.Status}}", "frozen") == "paused"
    shoal("rm", "-f", "frozen")


def test_debug_shows_the_files_of_a_container_with_the_host_s_processes(shoal: Docker) -> None:
    shoal("run", "-d", "--name", "exporter", "--pid", "host", BOX, "sleep", "1000")
    shoal("exec", "exporter", "touch", "/mine")
    done = shoal.run("debug", "--image", BOX, "exporter", "ls", "/target/mine", data=b"")
    shoal("rm", "-f", "exporter")
    assert done.stdout == "/target/mine\n", done.stderr


def test_debug_does_not_show_the_files_of_another_container(shoal: Docker, box: str) -> None:
    shoal("run", "-d", "--name", "sidecar", "--pid", f"container:{box}", BOX, "sleep", "1000")
    done = shoal.run("debug", "--image", BOX, "sidecar", "test", "-e", "/target", data=b"")
    shoal("rm", "-f", "sidecar")
    assert done.returncode == 1
    assert "/proc/PID/root" in done.stderr


def test_debug_passes_signals_to_its_command(shoal: Docker, box: str) -> None:
    script = "trap 'exit 7' TERM; echo ready; while :; do sleep 0.1; done"
    command = [shoal.program, "debug", "--image", BOX, box, "sh", "-c", script]
    with subprocess.Popen(
        command, env=shoal.env, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE
    ) as client:
        assert client.stdout is not None
        assert client.stdout.readline() == b"ready\n"
        client.terminate()
        try:
            assert client.wait(60) == 7
        finally:
            client.kill()  # or the end of the block would wait as long as the container runs
