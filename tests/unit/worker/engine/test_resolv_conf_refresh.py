"""Tests the rewriting of a running container's resolv.conf."""

from pathlib import Path

import pytest

from worker.engine.resolv_conf_refresh import replace_if_unedited

OLD = "search old.test\n"


@pytest.mark.parametrize("new", ["", "search a\n", "search much.longer.test\n"])
def test_the_mounted_file_itself_gets_the_new_text(tmp_path: Path, new: str) -> None:
    path, mounted = tmp_path / "resolv.conf", tmp_path / "mounted"
    path.write_text(OLD)
    mounted.hardlink_to(path)
    replace_if_unedited(path, OLD, new)
    assert mounted.read_text() == new


@pytest.mark.parametrize("edited", ["", OLD + "options rotate\n", "search own.test\n"])
def test_an_edited_file_stays(tmp_path: Path, edited: str) -> None:
    path = tmp_path / "resolv.conf"
    path.write_text(edited)
    replace_if_unedited(path, OLD, "search new.test\n")
    assert path.read_text() == edited
