"""Checks that a node distinguishes a restart of the daemon from a reboot.

Otherwise, tasks would start twice.
"""

import errno
import random
from pathlib import Path

import pytest

from common.errors import Unavailable
from node.host import node_description

RNG = random.Random(1)


def test_the_boot_id_changes_only_when_the_machine_reboots(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    found, is_new = node_description.boot_id(tmp_path, RNG)
    assert is_new
    assert node_description.boot_id(tmp_path, RNG) == (found, False)
    with monkeypatch.context() as patch:
        patch.setattr(node_description, "BOOT_ID", tmp_path / "missing")
        assert node_description.boot_id(tmp_path, RNG) == (found, False)
    other = tmp_path / "other"
    other.write_text("another")
    monkeypatch.setattr(node_description, "BOOT_ID", other)
    assert node_description.boot_id(tmp_path, RNG)[0] != found


@pytest.mark.parametrize("damage", [b"", b"\xff\xfe", b"half"])
def test_a_damaged_boot_id_file_is_replaced(tmp_path: Path, damage: bytes) -> None:
    (tmp_path / "boot").write_bytes(damage)
    found, _ = node_description.boot_id(tmp_path, RNG)
    assert len(found) == 16
    assert node_description.boot_id(tmp_path, RNG) == (found, False)


def test_an_unreadable_boot_id_file_does_not_count_as_a_reboot(tmp_path: Path) -> None:
    (tmp_path / "boot").mkdir()  # reading it fails with an OSError, as with a failing disk
    with pytest.raises(Unavailable, match=r"cannot read .*boot"):
        node_description.boot_id(tmp_path, RNG)


def test_a_full_disk_is_named_if_the_boot_id_cannot_be_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr("common.disk.atomic_files.replace", refuse)
    with pytest.raises(Unavailable, match=r"cannot write .*boot: No space left on device"):
        node_description.boot_id(tmp_path, RNG)
