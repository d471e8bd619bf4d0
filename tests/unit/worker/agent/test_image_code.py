"""Tests which files of an image keep its VOLUME from being handed on."""

import pytest

from worker.agent.image_code import paths_with_code


@pytest.mark.parametrize(
    ("name", "text", "mode", "is_code"),
    [
        ("data/src/index.php", "<?php", 0o644, True),
        ("data/server", "\x7fELF", 0o755, True),
        ("data/start", "#!/bin/sh", 0o755, True),
        ("data/seed.db", "SQLite", 0o777, False),
        ("data/flows.json", "[]", 0o644, False),
        ("data/.config/setup.sh", "#!/bin/sh", 0o755, False),
        ("app/main.py", "", 0o644, False),
    ],
)
def test_only_programs_scripts_and_pages_count(tmp_path, name, text, mode, is_code):
    (tmp_path / name).parent.mkdir(parents=True)
    (tmp_path / name).write_text(text)
    (tmp_path / name).chmod(mode)
    assert paths_with_code((tmp_path,), ["/data"]) == ["/data"] * is_code


def test_a_link_does_not_lead_out_of_the_image(tmp_path):
    (tmp_path / "image").mkdir()
    (tmp_path / "main.py").touch()
    (tmp_path / "image/data").symlink_to(tmp_path)
    assert paths_with_code((tmp_path / "image",), ["/data"]) == []
