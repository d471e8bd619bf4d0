"""Builds many kinds of Dockerfiles, and compares the images with those that Docker builds."""

import os
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from cli.client.client import Client
from cli.commands.images.build import build as command
from lab import images
from lab.cluster import Cluster
from lab.machine import Machine
from tests.support import dockerfile_cases as cases
from tests.support.lab.matrices import split_cases

pytestmark = [pytest.mark.root, pytest.mark.timeout(120)]

# CI builds all files that try an instruction, and two of those that imitate a project.
FURTHER_PROJECTS = {"golang", "java", "nginx", "node-onbuild", "php", "ruby", "rust"}
NAMES_OF_CI = set(cases.names()) - FURTHER_PROJECTS


class Builder:
    """Calls `shoal build` in this process, which is faster than a new process for each build."""

    def __init__(self, machine: Machine, directory: Path) -> None:
        self.machine = machine
        self._directory = directory
        self._context = directory / "context"
        self._context.mkdir()
        cases.write_context(self._context)

    def __call__(self, name: str, image: str, *more: str) -> dict[str, Any]:
        file = str(cases.write_dockerfile(name, self._directory))
        words, client = ["-t", image, "-f", file, *more], Client(self.machine.host)
        runner = CliRunner(env={"TOKEN": cases.SECRET})
        done = runner.invoke(
            command, [*words, str(self._context)], obj=client, standalone_mode=False
        )
        assert (done.exit_code, done.return_value or 0) == (0, 0), done.output
        return cases.described(client.open("GET", f"/images/{image}/get").read())


@pytest.fixture(scope="module")
def build(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Builder]:
    """Return a builder, with the base images of the Dockerfiles, and servers for ADD."""
    cluster.boot(1)
    machine, directory = cluster.machines[0], tmp_path_factory.mktemp("builds")
    machine.api.load(images.busybox(directory / "box.tar", name="box:1"))
    build = Builder(machine, directory)
    for stage, image in cases.BASES.items():
        build("bases", image, "--target", stage)
    cases.write_servers(directory)
    servers = (
        ["busybox", "httpd", "-f", "-p", "127.0.0.1:8000", "-h", f"{directory}/web"],
        ["git", "daemon", "--export-all", "--listen=127.0.0.1", f"--base-path={directory}/git"],
    )
    running = [subprocess.Popen(machine.enter(argv), start_new_session=True) for argv in servers]
    yield build
    for server in running:
        os.killpg(server.pid, signal.SIGTERM)
        server.wait()


@pytest.fixture(scope="module")
def base(build: Builder) -> dict[str, Any]:
    return build("bases", "tools:1", "--target", "tools")


@pytest.mark.parametrize("name", split_cases(cases.names(), in_ci=NAMES_OF_CI))
def test_the_built_image_equals_that_of_docker(
    build: Builder, base: dict[str, Any], name: str
) -> None:
    image = build(name, f"{name}:1", *cases.options(name))
    assert list(cases.differing(name, image, base)) == []


def test_one_build_creates_images_for_several_platforms(build: Builder, tmp_path: Path) -> None:
    """Only the first stage runs a command, because this machine may have no emulator."""
    (tmp_path / "Dockerfile").write_text(
        "FROM --platform=$BUILDPLATFORM box:1 AS build\nARG TARGETARCH\n"
        "RUN echo $TARGETARCH >/for\nFROM scratch\nCOPY --from=build /for /for\n"
    )
    client = Client(build.machine.host)
    words = ["--platform", "linux/s390x,linux/amd64,linux/arm64", "-t", "several:1", str(tmp_path)]
    done = CliRunner().invoke(command, words, obj=client)
    assert (done.exit_code, done.return_value or 0) == (0, 0), done.output
    rows = [
        row
        for row in client.get("/images/json")
        if "several" in str((row["RepoTags"], row["RepoDigests"]))
    ]
    found = {}
    for row in rows:
        archive = client.open("GET", f"/images/{row['Id']}/get").read()
        platform = client.get(f"/images/{row['Id']}/json")["Architecture"]
        found[platform] = cases.described(archive)["files"]["/for"], row["RepoTags"]
    own = client.get("/images/several:1/json")["Architecture"]
    assert {name: text for name, (text, _) in found.items()} == {
        name: f"644 0:0 b'{name}\\n'" for name in ("s390x", "amd64", "arm64")
    }
    assert [name for name, (_, tags) in found.items() if tags] == [own]
