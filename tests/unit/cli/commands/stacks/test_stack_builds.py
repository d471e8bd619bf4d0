"""Tests the builds of a stack with a stand-in for the daemon."""

import copy
import queue
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from cli.client.errors import ApiError, CliError
from cli.commands.stacks import stack_builds
from cli.waiting.build_log import BuildLog
from common.compose import project, stack_spec

USUAL = """
services:
  migrate: {build: ., image: notes-app}
  web: {build: ./, image: notes-app}
  worker: {image: "notes-app:latest"}
"""


class Daemon:
    """Builds another image each time, as most compilers do."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.specs: list[dict[str, Any]] = []
        self.builds = 0
        self.role = "admin"
        self.lost: set[str] = set()
        self.output: list[dict[str, Any]] = [{"stream": "Step 1/1 : RUN make\n"}, {"stream": "a\n"}]
        self.write("Dockerfile", "FROM scratch")
        self.write("compose.yaml", USUAL)
        self.write(".dockerignore", "compose.yaml")

    def write(self, name: str, text: str) -> None:
        (self.directory / name).write_text(text)
        (self.directory / name).chmod(0o644)

    def deployed(self) -> Any:
        return {spec["Name"]: copy.deepcopy(spec) for spec in self.specs}

    def stream_json(self, *_: str, body: Iterator[bytes], **more: Any) -> Iterator[dict[str, Any]]:
        self.query = more["query"]
        list(body)
        self.builds += 1
        yield from self.output
        yield {"aux": {"ID": f"sha256:{self.builds:064}"}}
        yield {"stream": f"Successfully built {0:012}\n"}

    def get(self, *_: str, **__: str) -> Any:
        return {"Version": "", "Fingerprints": [], "Role": self.role}

    def call(self, *_: str, query: dict[str, Any], patient: bool) -> Any:
        [image], name = query["image"], query["name"]
        if image in self.lost:
            raise ApiError(404, f"no node has {image}")
        platforms = [{"architecture": "amd64", "os": "linux"}]
        return {"Image": f"shoal.invalid/{name}@{image}" if name else image, "Platforms": platforms}

    def read(self) -> Any:
        found = project.load_project(
            project.LoadOptions(directory=self.directory), {}, Path.read_bytes
        )
        return self, *stack_spec.convert_stack_and_builds(found, "s")

    def deploy(self, **options: bool) -> list[int]:
        """Return for each service the number of the build that it runs."""
        client, spec, builds = self.read()
        stack_builds.build_stack_images(
            client, spec, builds, self.deployed(), **{"again": False, "quiet": False} | options
        )
        self.specs = spec["Services"]
        return [int(image(each)[-64:]) for each in self.specs]

    def plan(self) -> list[dict[str, Any]]:
        _, spec, builds = self.read()
        stack_builds.reuse_unchanged_images(self, spec, builds, self.deployed())
        return spec["Services"]


def image(spec: dict[str, Any]) -> str:
    return spec["TaskTemplate"]["ContainerSpec"]["Image"]


@pytest.fixture
def daemon(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Daemon:
    monkeypatch.setattr(stack_builds, "registry_config_header", dict)
    return Daemon(tmp_path)


def test_pull_builds_unchanged_sources_on_the_newest_base(daemon: Daemon) -> None:
    daemon.write("compose.yaml", "services: {web: {build: {context: ., pull: true}}}")
    assert daemon.deploy() == [1]
    assert daemon.deploy() == [2]
    assert daemon.query["pull"] is True
    assert daemon.query["builtFor"] == daemon.plan()[0]["Name"]
    assert image(daemon.plan()[0]).endswith("to-be-built")


def test_a_plain_image_with_pull_is_not_built_unasked(daemon: Daemon) -> None:
    daemon.write("compose.yaml", "services: {web: {image: web, build: {context: ., pull: true}}}")
    _, spec, builds = daemon.read()
    assert not builds
    assert image(spec["Services"][0]) == "web"


def test_equal_builds_run_once_and_print_one_line(daemon: Daemon, capsys) -> None:
    assert daemon.deploy() == [1, 1, 1]
    [line] = capsys.readouterr().out.splitlines()
    assert line.startswith("s_migrate, s_web, s_worker: built in ")
    daemon.write("compose.yaml", f"{USUAL}  new: {{build: .}}\n  other: {{build: {{target: t}}}}")
    assert daemon.deploy() == [2, 2, 2, 2, 3]
    daemon.write("app.py", "changed")
    assert daemon.deploy() == [4, 4, 4, 4, 5]
    capsys.readouterr()
    assert daemon.deploy(again=True, verbose=True) == [6, 6, 6, 6, 7]
    assert capsys.readouterr().out.count("[1/1] RUN make\na\n") == 2


def test_the_deployed_image_may_be_kept_only_if_all_services_run_it(daemon: Daemon) -> None:
    def may_keep() -> bool:
        daemon.deploy(again=True)
        return bool(daemon.query["keepDeployed"])

    assert not may_keep()
    assert may_keep()
    daemon.specs[0]["TaskTemplate"]["ContainerSpec"]["Image"] = f"shoal.invalid/a@sha256:{9:064}"
    assert not may_keep()
    daemon.write("compose.yaml", f"{USUAL}  new: {{build: .}}")
    assert not may_keep()


def test_services_keep_the_images_that_were_built_for_each_of_them(daemon: Daemon) -> None:
    daemon.deploy()
    first = daemon.specs[0]
    daemon.deploy(again=True)
    daemon.specs[0] = first
    assert daemon.deploy() == [1, 2, 2]
    daemon.lost = {image(first)}
    assert daemon.deploy() == [3, 3, 3]
    daemon.lost = set(map(image, daemon.specs))
    assert daemon.deploy() == [4, 4, 4]


def test_a_role_builds_nothing_while_one_service_has_the_image(daemon: Daemon) -> None:
    daemon.role = "deploy"
    daemon.deploy()
    rolled_back = daemon.specs[0]
    daemon.write("app.py", "changed")
    assert daemon.deploy() == [2, 2, 2]
    daemon.specs[0] = rolled_back
    daemon.write("compose.yaml", f"{USUAL}  new: {{build: .}}")
    planned = list(map(image, daemon.plan()))
    assert daemon.deploy() == [2, 2, 2, 2]
    assert list(map(image, daemon.specs)) == planned


def test_an_admin_gives_no_service_the_image_of_another_without_a_build(daemon: Daemon) -> None:
    daemon.deploy()
    rolled_back = daemon.specs[0]
    daemon.write("app.py", "changed")
    daemon.deploy()
    daemon.specs[0] = rolled_back
    newest = image(daemon.specs[1])
    assert all(image(spec).endswith(":to-be-built") for spec in daemon.plan())
    assert daemon.deploy() == [3, 3, 3]
    assert daemon.query["cachefrom"] == f'["{newest}"]'
    assert not daemon.query["keepDeployed"]
    assert daemon.deploy() == [3, 3, 3]


@pytest.mark.parametrize(("mode", "builds"), [(0o664, 1), (0o755, 2), (0o600, 2), (0o666, 2)])
def test_only_the_groups_permission_to_write_is_no_change(daemon: Daemon, mode, builds) -> None:
    daemon.deploy()
    (daemon.directory / "Dockerfile").chmod(mode)
    assert daemon.deploy() == [builds] * 3


@pytest.mark.parametrize("as_whole_tar", [False, True])
def test_both_kinds_of_label_stay_until_a_file_changes(daemon: Daemon, as_whole_tar: bool) -> None:
    """The label of a whole tar is also the one that earlier releases wrote."""
    daemon.write("large", "x" * (1 << 20))
    daemon.write("compose.yaml", f"services: {{web: {{build: {{no_cache: {as_whole_tar}}}}}}}")
    daemon.deploy()
    before = daemon.specs
    assert before[0]["Labels"]["shoal.sources"].startswith("list-") != as_whole_tar
    daemon.write("compose.yaml", "services: {web: {build: .}}")
    (daemon.directory / "large").chmod(0o664)
    assert daemon.deploy() == [1]
    assert daemon.plan() == daemon.specs == before
    daemon.write("large", "y" * (1 << 20))
    assert [daemon.deploy(), daemon.deploy()] == [[2], [2]]


def test_no_cache_builds_unchanged_sources_from_the_start(daemon: Daemon) -> None:
    daemon.write("compose.yaml", "services: {web: {build: {no_cache: true}}}")
    assert [daemon.deploy(), daemon.deploy()] == [[1], [2]]
    assert daemon.query["nocache"]
    assert daemon.plan() != daemon.specs


def test_a_plan_changes_nothing_but_the_image(daemon: Daemon) -> None:
    daemon.deploy()
    assert daemon.plan() == daemon.specs
    daemon.write("app.py", "changed")
    for spec in daemon.specs:
        spec["TaskTemplate"]["ContainerSpec"]["Image"] = f"shoal.invalid/{spec['Name']}:to-be-built"
    assert (daemon.plan(), daemon.builds) == (daemon.specs, 1)


@pytest.mark.parametrize("quiet", [False, True])
def test_a_failed_build_prints_the_end_of_its_step(daemon: Daemon, capsys, quiet: bool) -> None:
    text = "".join(f"line {number}\n" for number in range(149)) + "1%\r\x1b[91mthe cause"
    daemon.output += [{"stream": "Step 2/2 : RUN pip install\n"}]
    daemon.output += [{"stream": text[at : at + 7]} for at in range(0, len(text), 7)]
    daemon.output += [{"error": "code 1"}]
    with pytest.raises(CliError, match="s_worker: code 1; the stack was not changed"):
        daemon.deploy(quiet=quiet)
    assert capsys.readouterr().err.splitlines() == [
        "[2/2] RUN pip install",
        "(50 earlier lines; --verbose shows them)",
        *(f"line {number}" for number in range(50, 149)),
        "the cause",
    ]


def test_a_terminal_has_one_line_that_is_replaced(daemon: Daemon, capsys, monkeypatch) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    monkeypatch.setenv("COLUMNS", "60")
    daemon.output += [{"stream": "\x1b]0;title\a" + "x" * 200 + "\n"}]
    daemon.deploy()
    *live, last = capsys.readouterr().out.split("\r\x1b[K")
    assert "s_migrate, s_web, s_worker: [1/1] RUN make" in live
    assert all(line.isprintable() and len(line) < 60 for line in live)
    assert "built in" in last


def test_an_image_that_expires_during_a_later_build_stops_the_deployment(daemon: Daemon) -> None:
    daemon.write("compose.yaml", "services: {web: {build: .}, slow: {build: {target: t}}}")
    daemon.lost = {f"shoal.invalid/s_web@sha256:{1:064}"}
    with pytest.raises(CliError, match=r"s_web: no node has .*; the stack was not changed"):
        daemon.deploy()


def test_a_pipe_hears_of_a_step_that_prints_nothing(monkeypatch):
    lines = queue.Queue()
    monkeypatch.setattr("cli.waiting.build_log.REMINDER_S", 0.01)
    monkeypatch.setattr("click.echo", lines.put)
    with BuildLog("s_web", verbose=False, quiet=False) as log:
        log.follow(iter([{"stream": "Step 2/3 : RUN make\n"}]), list)
        while not (line := lines.get(timeout=60)).endswith("[2/3] RUN make"):
            pass
    assert line.startswith("s_web: still building after ")
