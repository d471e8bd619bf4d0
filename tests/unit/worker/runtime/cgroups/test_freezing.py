"""Tests pausing a container that has a process which cannot be paused."""

from pathlib import Path

import pytest

from worker.runtime.cgroups import CgroupV1, CgroupV2, Hierarchy, v1, v2


def never_frozen(attempt: object, complaint: str) -> None:
    if "moved" not in complaint:
        raise TimeoutError(complaint)


@pytest.mark.parametrize(
    ("version", "file", "running"), [(1, "freezer.state", "THAWED"), (2, "cgroup.freeze", "0")]
)
def test_a_container_runs_on_if_it_cannot_be_paused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, version: int, file: str, running: str
) -> None:
    for module in (v1, v2):
        monkeypatch.setattr(module, "retry_until", never_frozen)
    root = str(tmp_path)
    (tmp_path / "freezer/c").mkdir(parents=True)
    (tmp_path / "pids").symlink_to("freezer")
    (tmp_path / "c").symlink_to("freezer/c")
    (tmp_path / "c" / file).write_text("")
    (tmp_path / "c/cgroup.procs").write_text("")
    hierarchy: Hierarchy = CgroupV1(root, ("pids", "freezer")) if version == 1 else CgroupV2(root)
    with pytest.raises(TimeoutError):
        hierarchy.freeze("c", True)
    assert (tmp_path / "c" / file).read_text() == running
