"""Runs docker's commands for containers against one machine.

Each test checks one or more commands of Docker's reference.
"""

import json
import os
import shutil
import subprocess
import sys
import tarfile
from pathlib import Path

import pytest

from lab import images
from lab.cluster import Cluster
from tests.support.lab.docker_cli import Docker

pytestmark = [pytest.mark.root, pytest.mark.timeout(120)]


@pytest.fixture(scope="module")
def docker(cluster: Cluster, debian: str, tmp_path_factory: pytest.TempPathFactory) -> Docker:
    cluster.boot(1)
    docker = Docker(debian, cluster.machines[0], tmp_path_factory.mktemp("home"))
    archive = images.busybox(tmp_path_factory.mktemp("images") / "box.tar", name="box:1")
    assert "Loaded image: box:1" in docker("load", data=archive.read_bytes())
    return docker


def sleeper(docker: Docker, name: str, *arguments: str, script: str = "true") -> str:
    """Return a running container that has finished `script`."""
    line = f"{script}\ntouch /.done; exec sleep 1000"
    docker("run", "-d", "--name", name, *arguments, "box:1", "sh", "-c", line)
    docker("exec", name, "sh", "-c", "until [ -e /.done ]; do usleep 5000; done")
    return name


def test_docker_cp_copies_files_into_and_out_of_containers(docker: Docker, tmp_path: Path) -> None:
    """`docker cp` works with running and stopped containers.

    The forms SRC/. and - work, and links are followed only with -L.
    """
    name = sleeper(docker, "cp", "-v", "cpvol:/vol", script="ln -s /vol/f /link; echo v >/vol/f")
    (tmp_path / "here/sub").mkdir(parents=True)
    (tmp_path / "here/sub/f").write_text("sent")
    for target, inside in (("/tmp/new", "new/sub/f"), ("/tmp", "here/sub/f")):
        docker("cp", str(tmp_path / "here"), f"{name}:{target}")
        assert docker("exec", name, "cat", f"/tmp/{inside}") == "sent"
    docker("cp", f"{name}:/tmp/here/.", str(tmp_path / "back"))
    assert (tmp_path / "back/sub/f").read_text() == "sent"
    docker("cp", f"{name}:/link", str(tmp_path / "link"))
    assert (tmp_path / "link").readlink() == Path("/vol/f")
    docker("cp", "-L", f"{name}:/link", str(tmp_path / "followed"))
    assert (tmp_path / "followed").read_text() == "v\n"
    docker("stop", "-t", "0", name)
    docker("cp", str(tmp_path / "here/sub/f"), f"{name}:/vol/g")
    docker("cp", f"{name}:/vol", str(tmp_path / "vol"))
    assert (tmp_path / "vol/g").read_text() == "sent"
    assert "nosuch" in docker.refused("cp", f"{name}:/nosuch", str(tmp_path))
    assert "no such directory" in docker.refused("cp", str(tmp_path / "link"), f"{name}:/no/")
    docker("rm", name)


def test_docker_cp_and_diff_accept_file_names_that_are_not_utf8(
    docker: Docker, tmp_path: Path
) -> None:
    name = sleeper(docker, "bytes", script='mkdir /odd; echo x >"/odd/$(printf "a\\377b")"')
    odd = os.fsdecode(b"a\xffb")
    docker("cp", f"{name}:/odd/{odd}", str(tmp_path))
    assert (tmp_path / odd).read_text() == "x\n"
    assert "A /odd/a�b" in docker("diff", name).splitlines()
    docker("rm", "-f", name)


def test_docker_diff_and_export_show_the_files_of_a_container(
    docker: Docker, tmp_path: Path
) -> None:
    """`docker export` leaves out volumes."""
    name = sleeper(
        docker, "diff", "-v", "/vol", script="echo x >/etc/new; rm /etc/group; touch /vol/f"
    )
    assert docker("diff", name).splitlines() == ["A /.done", "C /etc", "D /etc/group", "A /etc/new"]
    assert " / overlay " in docker("exec", name, "cat", "/etc/mtab")
    docker("export", "-o", str(tmp_path / "all.tar"), name)
    with tarfile.open(tmp_path / "all.tar") as tar:
        found = set(tar.getnames())
    assert {"etc/new", "etc/mtab", "bin/busybox", "vol", "proc", ".dockerenv"} <= found
    assert not {"vol/f", "etc/group"} & found
    docker("import", str(tmp_path / "all.tar"), "exported:1")
    docker("create", "--name", "again", "exported:1", "true")
    assert docker("diff", "again") == "", "what all have, it has of the image"
    docker("rm", "-f", "-v", name, "again")
    docker("rmi", "exported:1")


def test_docker_commit_creates_an_image_of_a_container(docker: Docker) -> None:
    """The flags -m, -a, -c and --pause work, and `docker history` shows the result."""
    name = sleeper(docker, "commit", script="echo made >/made; rm -r /root")
    image = docker("commit", "-m", "why", "-a", "who", "-c", 'CMD ["cat", "/made"]', name, "made:2")
    assert image.startswith("sha256:")
    assert docker("run", "--rm", "made:2") == "made"
    assert docker.run("run", "--rm", "made:2", "ls", "/root").returncode == 1
    found = json.loads(docker("image", "inspect", "made:2"))[0]
    assert (found["Comment"], found["Author"]) == ("why", "who")
    assert found["Parent"] == docker("inspect", "-f", "{{.Image}}", name)
    assert docker("inspect", "-f", "{{.State.Status}}", name) == "running"
    assert docker("history", "--format", "{{.Comment}}", "made:2").splitlines()[0] == "why"
    docker("rm", "-f", name)
    docker("rmi", "made:2")


@pytest.mark.parametrize(
    ("command", "code", "text"),
    [
        (["nosuch"], 127, "executable file not found"),
        (["/etc/passwd"], 126, "permission denied"),
        (["sh", "-c", "exit 3"], 3, ""),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else "",
)
def test_docker_run_and_exec_return_the_right_exit_code(
    docker: Docker, command: list[str], code: int, text: str
) -> None:
    """With --rm, nothing remains."""
    done = docker.run("run", "--rm", "box:1", *command)
    assert (done.returncode, text in done.stderr) == (code, True)
    assert docker("ps", "-aq") == ""
    name = sleeper(docker, "codes")
    done = docker.run("exec", name, *command)
    assert (done.returncode, text in done.stdout) == (code, True)
    docker("rm", "-f", name)


def test_docker_update_changes_limits_and_restart_policy(docker: Docker) -> None:
    """The container runs during the changes."""
    name = sleeper(docker, "update", "-m", "32m")
    docker("update", "-m", "64m", "--memory-swap", "128m", "--cpus", "0.5", "--pids-limit", "50",
           "--restart", "on-failure:3", name)  # fmt: skip
    found = json.loads(docker("inspect", name))[0]["HostConfig"]
    assert (found["Memory"], found["NanoCpus"], found["PidsLimit"]) == (64 << 20, 500_000_000, 50)
    assert found["RestartPolicy"] == {"Name": "on-failure", "MaximumRetryCount": 3}
    stats = docker("stats", "--no-stream", "--format", "{{.MemUsage}}", name)
    assert stats.endswith("/ 64MiB")
    assert "memory" in docker.refused("update", "-m", "1m", name).lower()
    docker("rm", "-f", name)


def test_docker_top_and_stats_show_the_processes_of_a_container(docker: Docker) -> None:
    """`docker top` accepts options of ps."""
    name = sleeper(docker, "top", script="(while :; do :; done) &")
    assert "sleep 1000" in docker("top", name)
    rows = docker("top", name, "-o", "pid,comm").splitlines()
    assert rows[0].split() == ["PID", "COMMAND"]
    assert {row.split()[1] for row in rows[1:]} == {"sh", "sleep"}
    assert "pid" in docker.refused("top", name, "-o", "comm").lower()
    assert docker("stats", "--no-stream", "--format", "{{.PIDs}} {{.Name}}", name) == "2 top"
    docker("rm", "-f", name)


def test_docker_ps_supports_all_filters(docker: Docker) -> None:
    """`docker ps` also supports --last and --size, and `docker inspect` supports --size."""
    labels = ["--label", "a=1", "--label", "b=2"]
    docker("tag", "box:1", "old:1")
    assert docker.run("run", "--name", "first", *labels, "old:1", "sh", "-c", "exit 5").returncode
    images = ("ps", "-a", "--no-trunc", "--format", "{{.Image}}")
    assert docker(*images) == "old:1"
    docker("rmi", "old:1")
    # the list shows the image's id, because another image may get its name later
    assert docker(*images).startswith("sha256:")
    second = sleeper(
        docker, "second", "--label", "a=1", "-v", "/anon", "-v", "named:/named", "--expose", "70",
        "-p", "8091:80", "--health-cmd", "true", script="dd if=/dev/zero of=/big bs=1k count=10",
    )  # fmt: skip

    def names(*filters: str) -> list[str]:
        flags = [word for text in filters for word in ("--filter", text)]
        return sorted(docker("ps", "-a", *flags, "--format", "{{.Names}}").splitlines())

    both, none = ["first", "second"], list[str]()
    assert names("label=a") == names("label=a=1") == names("ancestor=box:1") == both
    assert names("label=a", "label=b") == names("exited=5") == names("status=exited") == ["first"]
    assert names("before=second") == ["first"]
    assert names("since=first") == names("volume=named") == names("volume=/anon") == [second]
    assert names("publish=8091") == names("publish=8000-8100/tcp") == names("expose=70") == [second]
    assert names("publish=80") == names("network=none") == names("is-task=true") == none
    assert (
        names("name=^sec") == names("name=ond$") == names("network=bridge", "name=sec") == [second]
    )
    assert names("health=healthy", "health=starting") == [second]
    assert names("status=created", "status=running") == [second]
    assert docker("ps", "-n", "1", "--format", "{{.Names}}") == "second"
    assert "10.2kB" in docker("ps", "-s", "--format", "{{.Size}}")
    assert docker("inspect", "-s", "-f", "{{.SizeRw}}", second) == "10240"
    for wrong in ("status=gone", "exited=x", "publish=x", "is-task=x", "nosuch=1"):
        assert "invalid filter" in docker.refused("ps", "--filter", wrong).lower()
    docker("rm", "-f", "-v", "first", "second")


def test_docker_image_ls_shows_only_the_requested_names(docker: Docker) -> None:
    """An image can have other names, too."""
    for name in ("other:1", "other:2"):
        docker("tag", "box:1", name)

    def shown(*wanted: str) -> list[str]:
        return sorted(docker("images", "--format", "{{.Repository}}:{{.Tag}}", *wanted).split())

    assert shown("other") == ["other:1", "other:2"]
    assert shown("--filter", "reference=o*:2") == ["other:2"]
    assert shown("--filter", "reference=*:1") == ["box:1", "other:1"]
    docker("rmi", "other:1", "other:2")


def test_docker_system_df_and_all_prune_commands_work(docker: Docker) -> None:
    docker("run", "--name", "old", "--label", "keep", "-v", "/anon", "box:1", "touch", "/f")
    docker("run", "--name", "older", "box:1", "true")
    name = sleeper(docker, "alive", "-v", "inuse:/v", script="echo x >/v/f")
    docker("commit", "old", "loose:1")
    docker("commit", "older", "loose:1")  # the first image loses its name `loose:1` to this one
    usage = docker("system", "df", "--format", "{{.Type}} {{.TotalCount}} {{.Active}}").splitlines()
    assert usage[:2] == ["Images 3 1", "Containers 3 1"]
    assert "alive" in docker("system", "df", "-v")
    kept = docker("container", "prune", "-f", "--filter", "label!=keep", "--filter", "until=0s")
    assert "Deleted Containers" in kept
    assert sorted(docker("ps", "-a", "--format", "{{.Names}}").splitlines()) == ["alive", "old"]
    assert "Total reclaimed space: 0B" in docker("container", "prune", "-f", "--filter", "until=1h")
    assert "deleted: sha256:" in docker("image", "prune", "-f")
    assert sorted(docker("images", "--format", "{{.Repository}}").splitlines()) == ["box", "loose"]
    docker("volume", "create", "spare")
    docker("rm", "old")
    assert "Deleted Volumes" in docker("volume", "prune", "-f")
    pruned = docker("system", "prune", "-a", "-f", "--volumes")
    assert "loose:1" in pruned
    assert docker("images", "--format", "{{.Repository}}") == "box"
    assert "inuse" in docker("volume", "ls", "-q").splitlines()
    span = ["events", "--since=1m", "--until=-1s", "--filter", "event=prune"]
    kinds = {"container", "image", "volume", "network", "builder"}
    assert set(docker(*span, "--format", "{{.Type}}").splitlines()) == kinds
    docker("rm", "-f", "-v", name)


def test_a_container_on_the_host_network_has_the_machines_hostname(docker: Docker) -> None:
    assert docker("run", "--rm", "--network", "host", "box:1", "hostname") == docker.machine.name


def test_docker_logs_supports_all_its_options(docker: Docker) -> None:
    """The lines of both streams are in order."""
    script = "echo 1; usleep 50000; echo 2 >&2; usleep 50000; echo 3; printf 4"
    docker("run", "--name", "logs", "box:1", "sh", "-c", script)
    both = docker.run("logs", "logs")
    assert (both.stdout, both.stderr) == ("1\n3\n4", "2\n")
    assert docker.run("logs", "-n", "2", "logs").stdout == "3\n4"
    stamped = docker("logs", "-t", "logs").splitlines()
    first, third = (stamped[line].split()[0] for line in (0, 1))
    assert docker.run("logs", "--since", third, "logs").stdout == "3\n4"
    assert docker.run("logs", "--until", first, "logs").stdout == "1\n"
    assert docker.run("logs", "--details", "logs").stdout.startswith(" 1\n")
    assert docker.run("logs", "-f", "logs").stdout == "1\n3\n4"
    docker("rm", "logs")


def test_docker_restart_wait_kill_pause_and_rename_work(docker: Docker) -> None:
    script = "trap 'exit 7' USR1; touch /ready; while :; do usleep 10000; done"
    docker("run", "-d", "--name", "life", "--stop-signal", "USR1", "box:1", "sh", "-c", script)
    until = "until [ -e /ready ]; do usleep 5000; done; rm /ready"
    docker("exec", "life", "sh", "-c", until)
    docker("restart", "life")
    docker("exec", "life", "sh", "-c", until)
    waiting = docker.start("wait", "life")
    docker("pause", "life")
    assert "paused" in docker.refused("exec", "life", "true")
    docker("unpause", "life")
    docker("rename", "life", "live")
    docker("kill", "-s", "USR1", "live")
    assert waiting.communicate(timeout=20)[0].strip() == "7"
    assert "is not running" in docker.refused("kill", "live")
    docker("rm", "live")


def test_docker_events_supports_time_spans_and_filters(docker: Docker) -> None:
    docker("run", "--rm", "--name", "told", "--label", "x=1", "box:1", "true")
    # docker sends whole seconds, so the span ends one second from now
    span = ["events", "--since=1m", "--until=-1s"]
    found = docker(*span, "--filter", "label=x=1", "--format", "{{.Action}}")
    assert found.split() == ["create", "attach", "start", "die", "destroy"]
    one = docker(
        *span, "--filter", "container=told", "--filter", "event=die",
        "--format", "{{.Actor.Attributes.exitCode}}",
    )  # fmt: skip
    assert one == "0"
    assert "invalid filter 'conatiner'" in docker.refused("events", "--filter", "conatiner=told")


def test_docker_run_and_exec_pass_on_all_input(docker: Docker) -> None:
    data = b"line\n" * 50_000
    assert docker("run", "--rm", "-i", "box:1", "wc", "-c", data=data) == str(len(data))
    name = sleeper(docker, "stdin")
    assert docker("exec", "-i", name, "wc", "-c", data=data) == str(len(data))
    docker("rm", "-f", name)


def test_shoal_debug_offers_tools_for_a_container_without_any(
    docker: Docker, tmp_path: Path
) -> None:
    """`shoal debug` leaves nothing behind."""
    busybox = shutil.which("busybox")
    assert busybox is not None
    with tarfile.open(tmp_path / "scratch.tar", "w") as tar:
        tar.add(busybox, "sleep")
    docker("import", str(tmp_path / "scratch.tar"), "scratch:1")
    docker("run", "-d", "--name", "bare", "--hostname", "here", "scratch:1", "/sleep", "1000")
    script = "hostname; ls /target; ps -o pid,args; ls -l /proc/1/ns/ipc /proc/self/ns/ipc; exit 5"

    def debug(*arguments: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "cli.main", "debug", *arguments]
        env = docker.env | {"SHOAL_HOST": docker.machine.host}
        return subprocess.run(
            command, env=env, input="cat /etc/passwd\nexit 3\n", text=True, capture_output=True,
            timeout=60, check=False,
        )  # fmt: skip

    done = debug("bare", "sh", "-c", script)
    assert done.returncode == 5, done.stderr
    lines = done.stdout.splitlines()
    assert lines[0] == "here"
    assert "sleep" in lines
    assert any(line.split() == ["1", "/sleep", "1000"] for line in lines)
    assert len({line.rpartition("->")[2] for line in lines if "ipc:[" in line}) == 1
    shell = debug("--image", "box:1", "bare")
    assert (shell.returncode, shell.stdout.startswith("root:x:0")) == (3, True)
    assert docker("ps", "-a", "--format", "{{.Names}}") == "bare"
    docker("rm", "-f", "bare")
    assert "not running" in debug("bare").stderr or "No such container" in debug("bare").stderr


def test_docker_run_supports_less_common_flags(docker: Docker, tmp_path: Path) -> None:
    """The flags are --volumes-from and --cidfile, for example."""
    lender = sleeper(
        docker, "lender", "-v", "/lent", "-v", "lentvol:/vol", script="echo x >/lent/f"
    )
    run = ["run", "--rm", "--volumes-from"]
    assert docker(*run, lender, "box:1", "sh", "-c", "echo y >/lent/g; cat /lent/f") == "x"
    assert "Read-only" in docker.refused(*run, f"{lender}:ro", "box:1", "touch", "/vol/f")
    own = ["-v", str(tmp_path) + ":/vol"]
    docker(*run, lender, *own, "box:1", "touch", "/vol/mine")
    assert (tmp_path / "mine").exists()
    assert docker("exec", lender, "cat", "/lent/g") == "y"
    assert "No such container" in docker.refused(*run, "nosuch", "box:1", "true")
    docker(
        "run", "--rm", "--cidfile", str(tmp_path / "id"), "--cpus", "0.5", "--cpu-shares", "512",
        "--cpuset-cpus", "0", "--platform", f"linux/{images.architecture()}", "box:1", "true",
    )  # fmt: skip
    assert len((tmp_path / "id").read_text()) == 64
    assert "sleep" in docker("run", "--rm", "--pid", f"container:{lender}", "box:1", "ps")
    nowhere = "127.0.0.1:1/box:1"  # no registry listens at this address, so a pull fails at once
    docker("tag", "box:1", nowhere)
    assert "cannot reach" in docker.refused("run", "--platform", "linux/s390x", nowhere, "true")
    docker("rmi", nowhere)
    whole = ("--hostname", "own", "--domainname", "example.org", "box:1", "hostname", "-f")
    assert docker("run", "--rm", *whole) == "own.example.org"
    docker("rm", "-f", "-v", lender)


def test_volume_options_log_options_and_blkio_weight_work(docker: Docker, tmp_path: Path) -> None:
    opts = ("-o", "type=tmpfs", "-o", "device=tmpfs", "-o", "o=size=1m")
    docker("volume", "create", *opts, "mem")
    assert docker("volume", "inspect", "-f", "{{.Options.o}}", "mem") == "size=1m"
    assert "1024" in docker("run", "--rm", "-v", "mem:/m", "box:1", "df", "-k", "/m")
    (tmp_path / "sub").mkdir()
    (tmp_path / "sub/f").write_text("found")
    bind = f"type=volume,src=far,dst=/v,volume-opt=type=none,volume-opt=device={tmp_path}"
    run = ["run", "--rm", "--mount", f'{bind},"volume-opt=o=bind,ro"', "box:1"]
    assert docker(*run, "cat", "/v/sub/f") == "found"
    assert "Read-only" in docker.refused(*run, "touch", "/v/f")
    assert "nosuchfs" in docker.refused(
        "run", "--rm", "--mount", "dst=/v,volume-opt=type=nosuchfs,volume-opt=device=x", "box:1"
    )
    docker(
        "run", "-d", "--name", "told", "--label", "tier=a b", "--log-opt",
        "labels=tier", "--log-opt", "tag={{.Name}}", "box:1", "sh", "-c", "echo line; sleep 1000",
    )  # fmt: skip
    weighed = docker.run("update", "--blkio-weight", "300", "told")
    # the kernel may have no disk weights, for example without the I/O scheduler BFQ
    assert weighed.returncode == 0 or "no blkio.weight" in weighed.stderr
    docker("exec", "told", "true")
    assert docker("logs", "--details", "told") == "tag=told,tier=a+b line"
    docker("rm", "-f", "told")
    docker("volume", "rm", "mem", "far")
    assert (tmp_path / "sub/f").exists()


def test_shoal_container_commands_work_on_containers_of_docker(docker: Docker) -> None:
    sleeper(docker, "ours", script="echo x >/new")

    def shoal(*arguments: str) -> str:
        env = docker.env | {"SHOAL_HOST": docker.machine.host, "PYTHONWARNINGS": "error"}
        done = subprocess.run(
            [sys.executable, "-m", "cli.main", "container", *arguments],
            env=env, capture_output=True, text=True, timeout=60, check=False,
        )  # fmt: skip
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    assert shoal("pause", "ours") == shoal("unpause", "ours") == "ours"
    assert "sleep 1000" in shoal("top", "ours")
    assert "A /new" in shoal("diff", "ours").splitlines()
    assert shoal("commit", "-m", "why", "ours", "ours:1").startswith("sha256:")
    shoal("rename", "ours", "own")
    shoal("restart", "-t", "0", "own")
    assert shoal("kill", "own") == "own"
    assert shoal("wait", "own") == "137"
    shoal("start", "own")
    shoal("kill", "-s", "KILL", "own")
    assert "Total reclaimed space" in shoal("prune", "--force")
    assert docker("ps", "-aq") == ""
    docker("rmi", "ours:1")


def test_given_variables_come_before_those_of_the_image(docker: Docker) -> None:
    docker("create", "--name", "order", "-e", "A=1", "box:1")
    assert docker("inspect", "-f", "{{index .Config.Env 0}}", "order") == "A=1"
    docker("rm", "order")
