"""Builds images with the unmodified docker command and its classic builder."""

import json
import tarfile
from pathlib import Path

import pytest

from lab import images
from lab.cluster import Cluster
from tests.support.lab.docker_cli import Docker

pytestmark = [pytest.mark.root, pytest.mark.timeout(120)]

MOST = r"""# syntax=docker/dockerfile:1
ARG TAG=none
FROM box:$TAG AS base
ARG WHO=nobody GREETING
ENV GREETING=${GREETING:-hello} \
    # a comment in between
    PLACE="/srv/a b"
LABEL org.example.who="$WHO" plain=1
RUN mkdir -p "$PLACE" && echo "$GREETING $WHO" >/greeting

FROM base AS made
RUN <<EOF
#!/bin/busybox sh
echo made >/made
EOF
RUN --mount=type=cache,target=/cache --mount=type=tmpfs,target=/t \
    --mount=type=bind,source=dir,target=/context cat /context/* >/all

FROM base AS unused
RUN false

FROM base
COPY --from=made /made /all /from/
COPY --chown=nobody --chmod=640 dir/*.txt file /copied/
COPY <<one <<'two' /texts/
$GREETING
one
$GREETING
two
ADD packed.tar.gz /unpacked/
WORKDIR /srv
WORKDIR work
USER nobody
VOLUME ["/data"]
EXPOSE 80 53/udp
STOPSIGNAL SIGINT
SHELL ["/bin/sh", "-ec"]
HEALTHCHECK --interval=5s --retries=2 CMD true
ENTRYPOINT ["/bin/cat"]
CMD ["/greeting"]
"""


@pytest.fixture(scope="module")
def docker(cluster: Cluster, program: str, tmp_path_factory: pytest.TempPathFactory) -> Docker:
    if not cluster.machines:
        cluster.boot(1)
    docker = Docker(program, cluster.machines[0], tmp_path_factory.mktemp("home"))
    docker.env["DOCKER_BUILDKIT"] = "0"
    archive = images.busybox(tmp_path_factory.mktemp("images") / "box.tar", name="box:1")
    docker("load", data=archive.read_bytes())
    return docker


@pytest.fixture
def context(tmp_path: Path) -> Path:
    directory = tmp_path / "context"
    for name in ("dir/a.txt", "dir/b.txt", "dir/c.log", "file"):
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(f"{name}\n")
    (directory / ".dockerignore").write_text("**/*.log\n")
    with tarfile.open(directory / "packed.tar.gz", "w:gz") as tar:
        tar.add(directory / "file", "deep/file")
    (directory / "Dockerfile").write_text(MOST)
    return directory


def test_docker_build_supports_most_dockerfile_instructions(docker: Docker, context: Path) -> None:
    arguments = ("--build-arg", "TAG=1", "--build-arg", "WHO=you", "--label", "last=$x")
    said = docker("build", "-t", "most:1", *arguments, str(context))
    assert said.splitlines()[-1] == "Successfully tagged most:1"
    assert docker("run", "--rm", "most:1") == "hello you"
    look = "cd /copied; stat -c '%n %a %u' *; cat /from/* /texts/* /unpacked/deep/file"
    shown = docker("run", "--rm", "--entrypoint", "sh", "most:1", "-c", f"pwd; {look}")
    assert shown.splitlines() == [
        "/srv/work", "a.txt 640 65534", "b.txt 640 65534", "file 640 65534",
        "dir/a.txt", "dir/b.txt", "made", "hello", "$GREETING", "file",
    ]  # fmt: skip
    config = json.loads(docker("image", "inspect", "most:1"))[0]["Config"]
    assert config["Labels"] == {"org.example.who": "you", "plain": "1", "last": "$x"}
    assert config["Env"][1:] == ["GREETING=hello", "PLACE=/srv/a b"]
    assert (config["User"], config["StopSignal"]) == ("nobody", "SIGINT")
    assert config["ExposedPorts"] == {"53/udp": {}, "80/tcp": {}}
    assert config["Healthcheck"]["Interval"] == 5_000_000_000
    again = docker("build", "-q", *arguments, str(context))
    assert again == docker("images", "-q", "--no-trunc", "most:1")
    docker("build", "--target", "made", "--build-arg", "TAG=1", str(context))


def test_the_dockerfile_can_be_outside_of_the_build_context(
    docker: Docker, context: Path, tmp_path: Path
) -> None:
    """`docker build -f -` reads the Dockerfile from standard input."""
    (tmp_path / "other").write_text("FROM box:1\nCOPY file /x\n")
    docker("build", "-f", str(tmp_path / "other"), "-t", "other:1", str(context))
    docker("build", "-f", "-", str(context), data=b"FROM other:1\nRUN grep file /x")
    docker("rmi", "other:1")


@pytest.mark.parametrize(
    ("dockerfile", "why"),
    [
        ("FROM box:1\nRUN exit 3", "The command '/bin/sh -c exit 3' returned a non-zero code: 3"),
        ("FROM box:1\nCOPY no /x", "excluded by .dockerignore: stat no: file does not exist"),
        ("FROM box:1\nBANANA", "dockerfile parse error on line 2: unknown instruction: BANANA"),
        ("FROM box:1\nRUN --mount=type=secret,target=/x,required y", "give it with --secret"),
    ],
)
def test_a_failed_build_reports_the_reason(docker: Docker, dockerfile: str, why: str) -> None:
    done = docker.run("build", "-", data=dockerfile.encode())
    assert why in done.stderr
    assert done.returncode == (3 if "exit 3" in dockerfile else 1)
    assert docker("ps", "-aq") == ""


def test_onbuild_triggers_and_the_build_cache_work(docker: Docker) -> None:
    """The image of --cache-from works as a cache even after the build cache was removed."""
    docker("build", "-t", "parent:1", "-", data=b"FROM box:1\nONBUILD RUN echo trigger >/t")
    said = docker("build", "-t", "child:1", "-", data=b"FROM parent:1\nRUN date >/now")
    assert "# Executing 1 build trigger" in said
    usage = docker("system", "df", "--format", "{{.Type}} {{.TotalCount}}")
    assert "Build Cache 0" not in usage
    docker("builder", "prune", "-a", "-f")
    assert "Build Cache 0" in docker("system", "df", "--format", "{{.Type}} {{.TotalCount}}")
    text = b"FROM parent:1\nRUN date >/now\nCMD new"
    assert "Using cache" in docker("build", "--cache-from", "child:1", "-", data=text)
