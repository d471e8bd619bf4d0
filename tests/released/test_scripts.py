"""Runs the scripts of all releases against the present code, side by side on one lab.

With SHOAL_TEST_RELEASE=0.5.0, it runs the scripts of that release with its own command and daemons.
"""

import contextlib
import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest

from common.release_versions import release_in_engine_version
from common.version import VERSION
from lab import images, release
from lab.cluster import SUBNET, Cluster
from lab.upgrade import PRESENT, Upgrade
from tests.databases import lab_registry
from tests.integration.conftest import cluster, lab_allowed
from tests.support.lab.hidden_files import laptop_directory

__all__ = ["cluster", "lab_allowed"]

pytestmark = [pytest.mark.root, pytest.mark.timeout(900)]

HERE = Path(__file__).parent
RELEASE = os.environ.get("SHOAL_TEST_RELEASE") or PRESENT
SETTINGS = {"insecure_registries": [str(SUBNET)]}
AT_ONCE = 8  # most of a script's time is waiting
DEADLINE_S = 300
FIRST_PORT = 20000
COMMAND = """#!{python}
import sys
sys.path.insert(0, {code!r})
from cli.start import main
main()
"""


def scripts() -> list[str]:
    directories = "*" if RELEASE == PRESENT else RELEASE
    names = sorted(str(path.relative_to(HERE)) for path in HERE.glob(f"{directories}/*.sh"))
    assert names, f"release {RELEASE} has no scripts"
    return names


def start_lab(cluster: Cluster) -> None:
    """Start a manager and a worker of the release, and put its command into `bin`."""
    releases = cluster.directory / "releases"
    Upgrade(cluster, releases).up(RELEASE, machines=2, managers=1)
    cluster.load(*images.demo(cluster.directory))
    code = release.PRESENT if RELEASE == PRESENT else releases / RELEASE
    command = cluster.directory / "bin/shoal"
    command.parent.mkdir()
    command.write_text(COMMAND.format(python=sys.executable, code=str(code)))
    command.chmod(0o755)

    ask = [command, "-H", cluster.machines[0].host, "version", "--format", "json"]
    found = json.loads(subprocess.check_output(ask))
    versions = {found["Client"]["Version"], release_in_engine_version(found["Server"]["Version"])}
    if versions != {VERSION if RELEASE == PRESENT else RELEASE}:
        pytest.fail(f"the command and the daemon have the releases {versions}")


def run(cluster: Cluster, registry: str, script: str, number: int) -> tuple[int, str]:
    """Run a script beside the machines, and remove its stack. Return its exit code and output."""
    manager, stack = cluster.machines[0], f"s{number:03}"
    home = laptop_directory(cluster) / stack
    project, shared = home / "project", cluster.directory / "shared" / stack
    project.mkdir(parents=True)
    shared.mkdir(parents=True)
    environment = {
        "PATH": f"{cluster.directory}/bin:{os.environ['PATH']}",
        "HOME": str(home),
        "DOCKER_HOST": manager.host,
        "STACK": stack,
        "NODE": manager.ip,
        "PORT": str(FIRST_PORT + number),
        "REGISTRY": registry,
        "SHARED": str(shared),
    }
    with (home / "output").open("w") as output:
        process = subprocess.Popen(
            cluster.switch.enter(["sh", str(HERE / script)], project),
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        process.wait(DEADLINE_S)
    except subprocess.TimeoutExpired:
        os.killpg(process.pid, signal.SIGKILL)
        process.wait()
    if any(one["Name"] == stack for one in manager.api.get("/shoal/stacks")):
        manager.api.delete(f"/shoal/stacks/{stack}")
    return process.returncode, (home / "output").read_text(errors="replace")


@pytest.fixture(scope="module")
def results(
    cluster: Cluster, request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[dict[str, Future[tuple[int, str]]]]:
    """Start the scripts of the selected tests: first, one by one, those that need the lab alone."""
    tests = [item for item in request.session.items if item.path == request.path]
    selected = [test.callspec.params["script"] for test in tests]
    selected.sort(key=lambda script: not is_alone(script))
    start_lab(cluster)
    with contextlib.ExitStack() as stack:
        directory = tmp_path_factory.mktemp("registry")
        registry = stack.enter_context(lab_registry.running(cluster, directory))
        threads = ThreadPoolExecutor(AT_ONCE)
        stack.callback(threads.shutdown, cancel_futures=True)
        futures = {}
        for number, script in enumerate(selected):
            futures[script] = threads.submit(run, cluster, registry.host, script, number)
            if is_alone(script):
                futures[script].result()
        yield futures


def is_alone(script: str) -> bool:
    return Path(script).name.startswith("alone-")


@pytest.mark.parametrize("script", scripts())
def test_the_script_passes(results: dict[str, Future[tuple[int, str]]], script: str) -> None:
    code, output = results[script].result()
    assert code == 0, output
