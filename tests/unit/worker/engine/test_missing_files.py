"""Tests what happens if files of a container are missing or damaged on disk."""

import shutil
from pathlib import Path

import pytest

from common.errors import NotFound
from common.model.container import ContainerCreate
from tests.support.fakes.fake_shim import Kept, fake_engine
from worker.engine.model import overlay2_compat


@pytest.mark.real_time
async def test_the_error_names_the_missing_directory_of_a_container(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = fake_engine(tmp_path, Kept(), monkeypatch)
    await engine.open()
    directory = (
        tmp_path / "state/containers" / await engine.create(ContainerCreate(image="img"), "web")
    )
    shutil.rmtree(directory / "upper")
    with pytest.raises(NotFound, match=f"files of container web are missing: .*{directory}/upper"):
        await engine.files.changes("web")
    await engine.close()


@pytest.mark.real_time
async def test_a_container_can_be_removed_after_somebody_deleted_all_directories(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = fake_engine(tmp_path, Kept(), monkeypatch)
    await engine.open()
    await engine.create(ContainerCreate(image="img"), "web")
    shutil.rmtree(tmp_path / "state/containers")
    await engine.remove("web", force=True, by_user=True)
    assert engine.list(all=True) == []
    await engine.close()


def test_a_damaged_file_for_monitoring_programs_is_written_again(tmp_path: Path) -> None:
    """An error would keep the daemon from starting."""
    file = tmp_path / "mount-id"
    file.write_bytes(b"\xff\xfe")
    overlay2_compat.add_overlay2_files(tmp_path)
    assert file.read_text() == tmp_path.name
