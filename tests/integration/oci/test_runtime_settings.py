"""Checks settings of OCI bundles that Docker never uses."""

import pytest

from tests.integration.oci.oci_tool import tool
from worker.runtime.oci import bundle

__all__ = ["tool"]

pytestmark = pytest.mark.root
NAMES = ["CAP_KILL", "CAP_NET_RAW"]


@pytest.mark.parametrize(("inheritable", "found"), [([], 0), (NAMES, 1 << 5 | 1 << 13)])
def test_only_inheritable_capabilities_become_ambient(tool, inheritable, found):
    kinds = dict.fromkeys(("bounding", "effective", "permitted", "ambient"), NAMES)
    directory = tool.bundle(
        "one",
        "grep -E 'CapAmb|CapPrm' /proc/self/status",
        process__capabilities=kinds | {"inheritable": inheritable},
        process__user={"uid": 1000, "gid": 1000},
    )
    done = tool("run", "-b", directory, "one")
    assert (done.returncode, done.stderr) == (0, "")
    assert [int(line.split()[1], 16) for line in done.stdout.splitlines()] == [found, found]


def test_a_bundle_can_have_a_fifo_among_its_devices(tool):
    device = {"path": "/dev/pipe", "type": "p", "fileMode": 0o600}
    directory = tool.bundle("one", "test -p /dev/pipe", linux__devices=[device])
    assert tool("run", "-b", directory, "one").returncode == 0


def test_a_bundle_can_mount_a_writable_overlay(tool):
    """Podman asks for one with `--volume /directory:/path:O`."""
    for name in ("lower", "upper", "work"):
        (tool.base / name).mkdir()
    (tool.base / "lower/old").write_text("old")
    names = ("lowerdir", "lower"), ("upperdir", "upper"), ("workdir", "work")
    options = [f"{option}={tool.base}/{name}" for option, name in names]
    mount = {"destination": "/srv", "type": "overlay", "source": "overlay", "options": options}
    mounts = [*bundle.example_config()["mounts"], mount]
    directory = tool.bundle("one", "cat /srv/old; echo new > /srv/new", mounts=mounts)
    done = tool("run", "-b", directory, "one")
    assert (done.stdout, done.stderr) == ("old", "")
    assert (tool.base / "upper/new").read_text() == "new\n"
