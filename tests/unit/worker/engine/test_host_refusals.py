"""Tests the errors on machines where the daemon, or one of its settings, cannot work."""

from pathlib import Path

import pytest

from common.errors import Invalid
from common.host import architecture
from worker.engine.container_create import _check_source
from worker.engine.model.container import MountPoint
from worker.engine.userns_probe import explain_failure


@pytest.mark.parametrize(
    ("machine", "bits", "message"),
    [
        ("x86_64", 64, ""),
        ("aarch64", 64, ""),
        ("aarch64", 32, "this Python is a 32-bit program on a 64-bit kernel"),
        ("armv7l", 32, "this machine is armv7l"),
    ],
)
def test_32_bit_systems_are_refused_with_the_reason(machine: str, bits: int, message: str) -> None:
    problem = architecture.unsupported_reason(machine, bits)
    assert message in problem
    assert bool(problem) is bool(message)


@pytest.mark.parametrize(
    ("release", "message"),
    [
        ("5.15.0-91-generic", "does not work on Linux 5.15.0-91-generic"),
        ("5.19.0", "on the file system of /srv: Invalid argument"),
        ("6.1.0-18-amd64", "use ext4, xfs or btrfs"),
    ],
)
def test_the_error_says_why_user_ids_cannot_be_mapped(release: str, message: str) -> None:
    assert message in explain_failure(release, "/srv", "Invalid argument")


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("/var/run/docker.sock", "Shoal's API listens on /run/shoal/shoal.sock"),
        ("/var/lib/docker/volumes", "in /var/lib/shoal"),
        ("/no/such/folder", "does not exist: /no/such/folder$"),
    ],
)
def test_a_missing_bind_source_is_refused_with_a_hint_for_docker_paths(
    source: str, message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Path, "exists", lambda path: False)
    with pytest.raises(Invalid, match=message):
        _check_source(MountPoint(type="bind", destination="/x", source=source), make=False)


@pytest.mark.parametrize(
    ("source", "message"),
    [
        ("file/sub", "file/sub: Not a directory"),
        ("link", "link: .*/link is a link to a missing path"),
        ("link/sub", "link/sub: .*/link is a link to a missing path"),
        ("x" * 300, "File name too long"),
        ("x\0", "embedded null (byte|character)"),
    ],
)
def test_a_bind_source_that_cannot_be_created_is_refused(
    tmp_path: Path, source: str, message: str
) -> None:
    (tmp_path / "file").touch()
    (tmp_path / "link").symlink_to("missing")
    point = MountPoint(type="bind", destination="/x", source=str(tmp_path / source))
    with pytest.raises(Invalid, match=message):
        _check_source(point, make=True)
