"""Runs `shoal build` on one machine, and checks that interrupted builds leave nothing behind."""

import re
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from lab import images
from lab.api import wait_until
from lab.cluster import Cluster
from tests.support.lab.docker_cli import Docker

pytestmark = [pytest.mark.root, pytest.mark.timeout(120)]
Directory = Callable[..., str]


@pytest.fixture(scope="module")
def shoal(cluster: Cluster, tmp_path_factory: pytest.TempPathFactory) -> Docker:
    cluster.boot(1)
    program = str(Path(sys.executable).with_name("shoal"))
    shoal = Docker(program, cluster.machines[0], tmp_path_factory.mktemp("home"))
    archive = images.busybox(tmp_path_factory.mktemp("images") / "box.tar", name="box:1")
    shoal("image", "load", data=archive.read_bytes())
    return shoal


@pytest.fixture
def directory(tmp_path: Path) -> Directory:
    """Create a build context with a Dockerfile and other files."""

    def make(dockerfile: str, **files: str) -> str:
        (tmp_path / "Dockerfile").write_text(dockerfile)
        for name, text in files.items():
            (tmp_path / name).write_text(text)
        return str(tmp_path)

    return make


def leftovers(shoal: Docker) -> list[str]:
    """Return the containers and files of builds that have not ended."""
    running = Path(shoal.machine.host.removeprefix("unix://")).parents[1] / "state/builds/running"
    return shoal("container", "ls", "-a", "-q").split() + [path.name for path in running.iterdir()]


def test_a_build_uses_cached_steps_until_a_file_changes(
    shoal: Docker, directory: Directory
) -> None:
    text = "FROM box:1\nRUN echo ran\nCOPY data /data\nRUN cat /data >/copy"
    assert "\nran\n" in shoal("build", "-t", "made:1", directory(text, data="one"))
    again = shoal("build", "-q", "-t", "made:2", directory(text, data="one"))
    assert again in shoal("image", "inspect", "made:1")
    changed = shoal("build", "-t", "made:3", directory(text, data="two"))
    assert changed.count("cached") == 1
    assert shoal("container", "run", "--rm", "made:3", "cat", "/copy") == "two"
    assert "Build cache" in shoal("system", "df")
    made = ["--filter", "type=image", "--filter", "event=create"]
    assert len(shoal("events", "--since=1m", "--until=0s", *made).splitlines()) == 2


def test_commands_see_all_files_of_a_large_copy_and_change_none_of_its_layers(
    shoal: Docker, directory: Directory
) -> None:
    text = "FROM box:1\nCOPY f* /app/\nRUN cat /app/* | wc -c >/size && rm /app/f1 && echo >/app/f2"
    files = {f"f{number}": "x" for number in range(2000)}
    shoal("build", "-t", "large:1", directory(text, **files))
    shoal("container", "run", "--rm", "large:1", "sh", "-c", "echo more | tee -a /app/f?00")
    shoal("build", "-t", "large:2", directory(text, f7="xx"))
    assert "(part 10)" in shoal("image", "history", "--no-trunc", "large:2")
    shoal("image", "rm", "large:1")
    seen = shoal("container", "run", "--rm", "large:2", "sh", "-c", "cat /size; ls /app | wc -l")
    assert seen.split() == ["2001", "1999"]
    # The daemon removes a build's files in the background, and the next tests look for any.
    wait_until(lambda: leftovers(shoal) == [], "the files of the builds are gone", 60)


def test_copy_stays_cached_when_a_build_arg_changes(shoal: Docker, directory: Directory) -> None:
    text = (
        "FROM box:1\nARG DAY\nLABEL day=$DAY\nCOPY data /data\nENV DAY=$DAY\nRUN cat /data >/copy"
    )
    shoal("build", "--build-arg", "DAY=1", directory(text, data="one"))
    again = shoal("build", "--build-arg", "DAY=2", "-t", "day:2", directory(text, data="one"))
    assert re.findall(r"(COPY|RUN)[^\n]*\n      cached", again) == ["COPY"]
    shown = shoal("image", "inspect", "day:2")
    assert '"day": "2"' in shown
    assert '"DAY=2"' in shown


def test_a_failed_build_returns_the_exit_code_of_its_run_command(
    shoal: Docker, directory: Directory
) -> None:
    done = shoal.run("build", directory("FROM box:1\nRUN echo why >&2; exit 7"))
    assert (done.returncode, "why" in done.stdout) == (7, True)
    assert "returned a non-zero code: 7" in done.stderr
    assert "line 2: unknown instruction: NO" in shoal.refused("build", directory("FROM box:1\nNO"))
    assert leftovers(shoal) == []


def test_a_failed_build_stage_stops_the_parallel_stages(
    shoal: Docker, directory: Directory
) -> None:
    text = """FROM box:1 AS slow
RUN sleep 1000
FROM box:1 AS wrong
RUN echo why; exit 4
FROM box:1
COPY --from=slow / /slow
COPY --from=wrong / /wrong"""
    done = shoal.run("build", directory(text))
    assert (done.returncode, "\nwhy\n" in done.stdout) == (4, True)
    assert leftovers(shoal) == []


def test_an_interrupted_build_leaves_no_files_or_containers(
    shoal: Docker, directory: Directory
) -> None:
    """If only the client was interrupted, the build cache keeps the finished steps."""
    text = "FROM box:1\nRUN echo first\nRUN echo begun; exec sleep 1000"
    build = shoal.start("build", directory(text))
    assert build.stdout is not None
    while "begun" not in build.stdout.readline():
        assert build.poll() is None
    build.kill()
    build.communicate()
    wait_until(lambda: leftovers(shoal) == [], "the step's container is gone", 30)
    build = shoal.start("build", directory(text))
    assert build.stdout is not None
    said = ""
    while not re.search("^begun", said, re.MULTILINE):
        said += build.stdout.readline()
    assert "cached" in said
    shoal.machine.kill_daemon()
    build.communicate()
    shoal.machine.start_daemon()
    assert leftovers(shoal) == []


def test_build_supports_the_dockerfile_syntax_of_buildkit(
    shoal: Docker, directory: Directory
) -> None:
    text = """ARG NAME=box:${TAG:-1}
FROM $NAME AS base
WORKDIR /app
RUN --mount=source=data,target=data cat data >copy && [ ! -e ../data ]
RUN [ "$NO" ] || echo shell >form
RUN --mount=type=tmpfs,target=/t,size=1MB true
COPY data ../more nothing* /app
FROM base AS base
ENV PATH=/opt/bin:$PATH
RUN --mount=type=cache,target=.cache,from=box:1,source=/bin ls .cache | grep -x cat >cached
RUN cat copy form cached data more
"""
    made = directory(text, data="one\n", more="two\n")
    said = shoal("build", "--build-arg", "SOURCE_DATE_EPOCH=1700000000", "-t", "all:1", made)
    assert "one\nshell\ncat\none\ntwo\n" in said
    assert "stage name 'base' is also used in line 2" in said
    assert '"Created": "2023-11-14T22:13:20' in shoal("image", "inspect", "all:1")
    assert "/opt/bin:/usr" in shoal("container", "run", "--rm", "all:1", "env")


def test_build_warns_about_build_args_that_no_arg_declares(
    shoal: Docker, directory: Directory
) -> None:
    """An ARG also counts in an ONBUILD of the base image, and in a stage that only this uses."""
    parent = "FROM box:1\nONBUILD ARG A\nONBUILD COPY --from=x /d /"
    shoal("build", "-t", "parent:1", directory(parent))
    text = """ARG B
FROM box:1 AS x
ARG C
RUN touch /d
FROM box:1 AS unused
ARG E
FROM parent:1
ARG D"""
    given = [f"--build-arg={name}=1" for name in "ABCDEF"]
    assert "build-args [E F] were not consumed" in shoal("build", *given, directory(text))


def test_a_build_error_names_the_dockerfile_line(shoal: Docker, directory: Directory) -> None:
    wrong = shoal.refused("build", directory("FROM box:1\nRUN true\nCOPY no /x"))
    assert "no: file does not exist (Dockerfile line 3: COPY no /x)" in wrong


def test_a_cache_exported_to_a_directory_has_the_steps_of_all_stages(
    shoal: Docker, directory: Directory, tmp_path: Path
) -> None:
    text = "FROM box:1 AS one\nRUN date >/a\nFROM box:1\nRUN date >/b\nCOPY --from=one /a /a"
    made, cache = directory(text), tmp_path / "cache"
    shoal("build", "-t", "one:1", "--cache-to", f"type=local,dest={cache},mode=max", made)
    first = shoal("image", "ls", "-q", "one:1")
    shoal("image", "rm", "one:1")
    assert "Build cache: " in shoal("system", "prune", "--force")
    again = shoal("build", "-t", "two:1", "--cache-from", f"type=local,src={cache}", made)
    assert again.count("cached") == 3
    assert shoal("image", "ls", "-q", "two:1") == first
    assert "shoal-build-cache" not in shoal("image", "ls")
    left_out = shoal("build", "--cache-from", "127.0.0.1:1/none", made)
    assert "--cache-from 127.0.0.1:1/none is left out: " in left_out


def test_a_step_gets_the_machines_network_only_if_allowed(
    shoal: Docker, directory: Directory
) -> None:
    own = shoal.machine.exec("readlink", "/proc/self/ns/net").strip()
    step = f"RUN --network=host test $(readlink /proc/self/ns/net) = '{own}'"
    shoal("build", "-t", "trigger:1", directory(f"FROM box:1\nONBUILD {step}"))
    for text in (f"FROM box:1\n{step}", "FROM trigger:1"):
        shoal("build", "--allow", "network.host", directory(text))
        refused = shoal.run("build", directory(text))  # although the step is in the cache
        assert refused.returncode == 1
        assert "build with --allow network.host" in refused.stderr


def test_a_variable_cannot_double_without_end(shoal: Docker, directory: Directory) -> None:
    refused = shoal.run("build", directory("FROM box:1\nARG A=ab\n" + "ARG A=$A$A\n" * 40))
    assert refused.returncode == 1
    assert "keep large values in files" in refused.stderr


def test_mounts_behind_a_link_leave_nothing_in_the_image(
    shoal: Docker, directory: Directory
) -> None:
    text = """FROM box:1
RUN mkdir /real && ln -s /real /link
RUN --mount=source=data,target=/link/file --mount=type=cache,target=/link/a/b touch /link/own
RUN echo found: $(ls /real).
"""
    assert "found: own." in shoal("build", directory(text, data="one"))


def test_a_script_is_started_by_the_shell_of_the_stage(shoal: Docker, directory: Directory) -> None:
    text = 'FROM box:1\nSHELL ["env", "A=1", "sh", "-c"]\nRUN <<EOF\n#!/bin/sh\necho got $A\nEOF'
    assert "got 1" in shoal("build", directory(text))


def test_the_last_mount_at_a_target_counts(shoal: Docker, directory: Directory) -> None:
    text = "FROM box:1\nRUN --mount=type=cache,target=/m --mount=target=/m cat /m/data"
    assert "mounted" in shoal("build", directory(text, data="mounted"))
