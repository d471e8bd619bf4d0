"""Builds images with BuildKit's protocol: with `docker buildx`, and with `docker build`."""

import copy
import json
import os
import re
import signal
import subprocess
import tarfile
from pathlib import Path

import pytest

from lab import images
from lab.cluster import Cluster
from lab.images import File
from tests.support.lab.docker_cli import Docker
from tests.support.waiting import block_until

pytestmark = [pytest.mark.root, pytest.mark.timeout(120)]

BUILDX = Path("/usr/libexec/docker/cli-plugins/docker-buildx")
NO_TEXT = os.fsdecode(b"\xff")  # a name that is not UTF-8
DOCKERFILE = """\
FROM box:1 AS made
ARG WHO
COPY . /all/
RUN --mount=type=secret,id=key,required test "$(cat /run/secrets/key)" = hidden
RUN --mount=type=secret,id=key,env=KEY test "$KEY" = hidden && echo "$WHO" >/who
FROM scratch
COPY --from=made /who /all /out/
"""
FEW = """\
FROM box:1
ARG NAME=a
COPY dir/$NAME.* dir/link /out/
RUN --mount=type=bind,source=dir/a.txt,target=/b cmp /b /out/a.txt && cmp /b /out/link
COPY <<inline /
inline
"""


class Builder:
    """Runs `docker buildx build`, or `docker build` with BuildKit."""

    def __init__(self, docker: Docker, way: str) -> None:
        self.docker = docker
        self.words = ("buildx", "build") if way == "buildx" else ("build",)

    def __call__(self, *arguments: str, data: bytes | None = None) -> str:
        """Run a build, and return its progress output."""
        return self.run(*arguments, data=data).stderr

    def run(self, *arguments: str, data: bytes | None = None) -> subprocess.CompletedProcess[str]:
        return self.docker.run(*self.words, "--progress", "plain", *arguments, data=data)

    def start(self, directory: str) -> "subprocess.Popen[str]":
        """Start a build without waiting for it.

        buildx is started directly, because docker passes signals on to it only at a terminal.
        """
        docker = copy.copy(self.docker)
        if len(self.words) > 1:
            docker.program = str(BUILDX)
        return docker.start("build", "--progress", "plain", directory)


@pytest.fixture(scope="module")
def docker(cluster: Cluster, debian: str, tmp_path_factory: pytest.TempPathFactory) -> Docker:
    if not cluster.machines:
        cluster.boot(1)
    docker = Docker(debian, cluster.machines[0], tmp_path_factory.mktemp("home"))
    docker.env["DOCKER_BUILDKIT"] = "1"
    archive = images.busybox(tmp_path_factory.mktemp("images") / "box.tar", name="box:1")
    docker("load", data=archive.read_bytes())
    return docker


@pytest.fixture(params=["buildx", "by itself"])
def build(docker: Docker, request: pytest.FixtureRequest) -> Builder:
    if request.param == "buildx" and not BUILDX.exists():
        pytest.skip("docker-buildx is not installed")
    return Builder(docker, request.param)


def test_the_daemon_reads_git_repositories_for_a_build(build: Builder, tmp_path: Path) -> None:
    """A repository is the build context, another directory, or the source of ADD."""
    (part := tmp_path / "code/part").mkdir(parents=True)
    (part / "Dockerfile").write_text(
        "FROM scratch\nCOPY file /\nADD git://127.0.0.1/code#main:part /added/\n"
        + "COPY --from=other part/file /other\n" * (len(build.words) > 1)
    )
    (part / "file").write_text("yes")
    git = ["git", "-C", str(tmp_path / "code"), "-c", "user.name=a", "-c", "user.email=a@b.test"]
    for words in (["init", "-qb", "main"], ["add", "."], ["commit", "-qm", "one"]):
        subprocess.run([*git, *words], check=True)
    machine, pid_file = build.docker.machine, tmp_path / "pid"
    machine.exec(
        "git", "daemon", "--detach", "--export-all", "--listen=127.0.0.1", f"--pid-file={pid_file}",
        f"--base-path={tmp_path}",
    )  # fmt: skip
    try:
        address = "git://127.0.0.1/code"
        more = ["--build-context", f"other={address}"] if len(build.words) > 1 else []
        build("-o", f"type=local,dest={tmp_path / 'out'}", *more, f"{address}#main:part")
        other = ["-f", str(tmp_path / "code/part/Dockerfile")]
        refused = build.run(*other, f"{address}#main").stderr if more else ""
    finally:
        machine.exec("kill", pid_file.read_text().strip())
    files = {str(path.relative_to(tmp_path / "out")) for path in (tmp_path / "out").rglob("*")}
    assert files - {"other"} == {"file", "added", "added/Dockerfile", "added/file"}
    assert ("other" in files) is bool(more)
    assert ("the Dockerfile must be a part of it" in refused) is bool(more)


@pytest.fixture
def context(tmp_path: Path) -> Path:
    directory = tmp_path / "context"
    (directory / "dir").mkdir(parents=True)
    (directory / "dir/a.txt").write_text("a\n")
    (directory / "dir/größe").write_bytes(bytes(3_000_000))
    (directory / "dir/link").symlink_to("a.txt")
    (directory / "dir" / NO_TEXT).touch()
    (directory / "no.log").write_text("no\n")
    (directory / ".dockerignore").write_text("*.log\n.dockerignore\n")
    (tmp_path / "key").write_text("hidden")
    (tmp_path / "Elsewhere").write_text(DOCKERFILE)
    return directory


def test_files_secrets_and_arguments_come_from_the_client(
    build: Builder, context: Path, tmp_path: Path
) -> None:
    """The Dockerfile is outside the build context.

    The result is an image, a directory or a tar archive.
    """
    wanted = ["-f", str(tmp_path / "Elsewhere"), "--secret", f"id=key,src={tmp_path / 'key'}"]
    wanted += ["--build-arg", f"WHO={build.words}", str(context)]
    told = build("-t", "made:1", "--iidfile", str(tmp_path / "id"), *wanted)
    assert "transferring context" in told
    docker = build.docker
    assert docker("images", "-q", "--no-trunc", "made:1") == (tmp_path / "id").read_text()
    before = docker("images", "-qa")
    for output in (f"type=local,dest={tmp_path / 'out'}", f"type=tar,dest={tmp_path / 'out.tar'}"):
        assert "CACHED" in build("-o", output, *wanted)
    assert docker("images", "-qa") == before
    with tarfile.open(tmp_path / "out.tar") as tar:
        packed = {member.name.rstrip("/") for member in tar}
    out = tmp_path / "out"
    found = {str(path.relative_to(out)) for path in out.rglob("*")}
    assert found == packed
    names = ("a.txt", "größe", "link", NO_TEXT)
    assert found == {"out", "out/who", "out/dir", *(f"out/dir/{name}" for name in names)}
    assert (out / "out/who").read_text() == f"{build.words}\n"
    assert (out / "out/dir/größe").stat().st_size == 3_000_000
    assert (out / "out/dir/link").readlink() == Path("a.txt")
    history = docker("history", "--no-trunc", "--format", "{{.CreatedBy}}", "made:1")
    assert "hidden" not in history


def test_the_client_sends_only_files_that_the_dockerfile_names(
    build: Builder, context: Path, tmp_path: Path
) -> None:
    (tmp_path / "Few").write_text(FEW)
    told = build("--no-cache", "-f", str(tmp_path / "Few"), str(context))
    sent = [float(size) for size in re.findall(r"transferring context: ([\d.]+) kB", told)]
    assert len(sent) == 2
    assert sum(sent) < 100


def test_the_build_context_can_be_a_tar_archive(build: Builder) -> None:
    files = {"Dockerfile": File(b"FROM box:1\nCOPY a /\nRUN cat /a"), "a": File(b"sent")}
    assert "sent" in build("--no-cache", "-", data=images.layer(files))
    bad = images.layer({"Dockerfile": File(b"BANANA"), "large": File(bytes(5_000_000))})
    assert "unknown instruction: BANANA" in build.run("-", data=bad).stderr


def test_a_quiet_build_prints_only_the_image_id(build: Builder, tmp_path: Path) -> None:
    """The Dockerfile may be called `dockerfile`."""
    (tmp_path / "dockerfile").write_text("FROM box:1\nCMD quiet")
    docker, wanted = build.docker, ("-t", "quiet:1", str(tmp_path))
    told = docker(*build.words, "-q", *wanted)
    assert told == docker("images", "-q", "--no-trunc", "quiet:1")
    told = build("--build-arg", "BUILDKIT_INLINE_CACHE=1", "--build-arg", "SPARE=1", *wanted)
    assert "build-args [SPARE] were not consumed" in told
    (tmp_path / "Twice").write_text("FROM box:1 AS a\nFROM box:1 AS a\n")
    assert "'a' is also used in line 1" in build("-f", str(tmp_path / "Twice"), str(tmp_path))


@pytest.mark.parametrize(
    ("dockerfile", "why"),
    [
        ("FROM box:1\nRUN echo so; exit 3", "returned a non-zero code: 3"),
        ("FROM box:1\nCOPY no /x", "no: file does not exist"),
        ("FROM box:1\nBANANA", "dockerfile parse error on line 2: unknown instruction: BANANA"),
        ("FROM box:1\nRUN --mount=type=secret,id=x,required y", "secret x: not found"),
        ("FROM box:1\nRUN --mount=type=ssh,required y", "build with --ssh default"),
        ("", "cannot be empty"),
    ],
)
def test_a_failed_build_reports_the_reason(
    build: Builder, context: Path, tmp_path: Path, dockerfile: str, why: str
) -> None:
    (tmp_path / "Bad").write_text(dockerfile)
    done = build.run("-f", str(tmp_path / "Bad"), str(context))
    assert why in done.stderr
    assert done.returncode != 0
    assert build.docker("ps", "-aq") == ""


def test_a_build_ends_when_its_client_is_interrupted(build: Builder, tmp_path: Path) -> None:
    (tmp_path / "Dockerfile").write_text("FROM box:1\nRUN sleep 1000\n")
    building = build.start(str(tmp_path))
    block_until(lambda: build.docker("ps", "-q") != "", deadline_s=30)
    building.send_signal(signal.SIGINT)
    building.communicate(timeout=30)
    block_until(lambda: build.docker("ps", "-aq") == "", deadline_s=30)


@pytest.mark.skipif(not BUILDX.exists(), reason="docker-buildx is not installed")
def test_buildx_bake_builds_several_images_from_one_directory(
    docker: Docker, tmp_path: Path
) -> None:
    """Docker's client opens one session for the build context of all images."""
    (tmp_path / "Dockerfile").write_text("FROM box:1\nARG N\nCOPY file /\nRUN echo $N >>/file")
    (tmp_path / "file").write_text("one\n")
    target = {"context": str(tmp_path)}
    targets = {f"t{n}": {**target, "tags": [f"t{n}:1"], "args": {"N": f"{n}"}} for n in (1, 2)}
    (tmp_path / "bake.json").write_text(
        json.dumps({"target": targets, "group": {"default": {"targets": list(targets)}}})
    )
    docker("buildx", "bake", "-f", str(tmp_path / "bake.json"))
    for number in (1, 2):
        assert docker("run", "--rm", f"t{number}:1", "cat", "/file") == f"one\n{number}"
    assert "shoal" in docker("buildx", "inspect")
    assert "Total:" in docker("buildx", "du")
    docker("buildx", "prune", "-af")
    assert docker("buildx", "du").split()[-1] == "0B"
    refused = docker.refused("buildx", "build", "https://127.0.0.1/x.git")
    assert "git fetch: " in refused


@pytest.mark.skipif(not BUILDX.exists(), reason="docker-buildx is not installed")
@pytest.mark.release_check
def test_buildx_bake_can_run_many_builds_at_once(docker: Docker, tmp_path: Path) -> None:
    """All builds use one connection, although each needs several calls."""
    (tmp_path / "Dockerfile").write_text("FROM box:1\nARG N\nLABEL n=$N")
    targets = {f"t{n}": {"context": str(tmp_path), "args": {"N": f"{n}"}} for n in range(150)}
    group = {"default": {"targets": list(targets)}}
    (tmp_path / "bake.json").write_text(json.dumps({"target": targets, "group": group}))
    docker("buildx", "bake", "-f", str(tmp_path / "bake.json"))


@pytest.mark.skipif(not BUILDX.exists(), reason="docker-buildx is not installed")
def test_build_contexts_can_be_named_images_and_directories(
    docker: Docker, context: Path, tmp_path: Path
) -> None:
    """Compose files call these additional_contexts."""
    (tmp_path / "Named").write_text(
        "FROM base\nCOPY --from=More dir/a.txt /a\n"
        "RUN --mount=from=more,target=/m test ! -e /m/no.log && cat /m/dir/a.txt /a >/both\n"
    )
    given = ["--build-context", "base=docker-image://box:1", "--build-context", f"more={context}"]
    (tmp_path / "empty").mkdir()
    line = ("buildx", "build", "-f", str(tmp_path / "Named"), "-t", "named:1", *given)
    docker(*line, str(tmp_path / "empty"))
    assert docker("run", "--rm", "named:1", "cat", "/both") == "a\na"
    (tmp_path / "Named").write_text("FROM more\nRUN x")
    assert "it is a directory" in docker.refused(*line, str(tmp_path / "empty"))


def test_the_machines_network_needs_an_entitlement(build: Builder, tmp_path: Path) -> None:
    (tmp_path / "Dockerfile").write_text("FROM box:1\nRUN --network=host true\n")
    grant = ("--allow", "network.host") if len(build.words) > 1 else ("--network", "host")
    assert build.run(*grant, str(tmp_path)).returncode == 0
    refused = build.run(str(tmp_path))
    assert refused.returncode != 0
    assert "network.host is not allowed" in refused.stderr


@pytest.mark.skipif(not BUILDX.exists(), reason="docker-buildx is not installed")
def test_a_target_of_bake_uses_the_image_of_another(docker: Docker, tmp_path: Path) -> None:
    """Compose builds `additional_contexts: {base: "service:a"}` in this way."""
    (tmp_path / "a").write_text("FROM scratch\nENV NAME=made\nCOPY a /made\n")
    (tmp_path / "b").write_text("FROM base\nCOPY --from=other /$NAME /copied\n")
    contexts = {"base": "target:a", "other": "target:c"}
    output = [f"type=local,dest={tmp_path / 'out'}"]
    targets = {
        "a": {"context": str(tmp_path), "dockerfile": "a"},
        "c": {"context": str(tmp_path), "dockerfile": "a"},
        "b": {"context": str(tmp_path), "dockerfile": "b", "contexts": contexts, "output": output},
    }
    (file := tmp_path / "bake.json").write_text(json.dumps({"target": targets}))
    docker("buildx", "bake", "--pull", "-f", str(file), "b")
    assert sorted(os.listdir(tmp_path / "out")) == ["copied", "made"]


def test_a_copy_finds_files_that_the_client_sends_only_for_another(
    build: Builder, tmp_path: Path
) -> None:
    (tmp_path / "lib").mkdir()
    (tmp_path / "lib/[id].js").touch()
    (tmp_path / "lib/link").symlink_to("[id].js")
    (tmp_path / "Dockerfile").write_text("FROM scratch\nCOPY lib/link lib/*.css /a/\nCOPY lib /b\n")
    build("-o", f"type=local,dest={tmp_path / 'out'}", str(tmp_path))
    assert os.listdir(tmp_path / "out/a") == ["link"]
    (tmp_path / "Dockerfile").write_text("FROM scratch\nCOPY lib/*.css /a/\n")
    assert "COPY failed" in build(str(tmp_path))


@pytest.mark.skipif(not BUILDX.exists(), reason="docker-buildx is not installed")
def test_a_build_can_have_several_outputs(docker: Docker, tmp_path: Path) -> None:
    """`--load --push` are two outputs, too."""
    (tmp_path / "Dockerfile").write_text("FROM scratch\nCOPY Dockerfile /a")
    outputs = ["type=image,name=first:1", "type=docker,name=second:1"]
    outputs += [f"type=local,dest={tmp_path / 'out'}", f"type=tar,dest={tmp_path / 'out.tar'}"]
    docker("buildx", "build", *(f"--output={one}" for one in outputs), str(tmp_path))
    assert docker("images", "-q", "first:1") == docker("images", "-q", "second:1") != ""
    assert (tmp_path / "out/a").exists()
    with tarfile.open(tmp_path / "out.tar") as tar:
        assert "a" in tar.getnames()
