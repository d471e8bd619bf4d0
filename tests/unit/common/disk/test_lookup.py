"""Tests that a file which cannot be looked at is not taken for absent."""

import ast
import errno
import os
from pathlib import Path

import pytest

from common.disk import lookup
from tests.support.paths import ROOT

CHECKS = (lookup.exists, lookup.is_dir, lookup.is_file, lookup.is_symlink)
# These delete or replace data if they find no file.
KEEPERS_OF_DATA = (
    "manager/raft",
    "manager/state_backups",
    "node/daemon.py",
    "node/daemon_directories.py",
    "node/membership",
    "worker/agent/task_db.py",
    "worker/engine/container_create.py",
    "worker/engine/model",
    "worker/images/shared_image_store.py",
    "worker/volumes",
)


@pytest.fixture
def tree(tmp_path):
    (tmp_path / "directory").mkdir()
    for name in ("file", ".hidden", "directory/a.wal"):
        (tmp_path / name).touch()
    for name, target in (("link", "directory"), ("dangling", "missing"), ("loop", "loop")):
        (tmp_path / name).symlink_to(target)
    return tmp_path


@pytest.mark.parametrize("check", CHECKS)
def test_the_answers_are_those_of_pathlib(tree, check):
    for name in (*os.listdir(tree), "missing", "file/below", "null\0"):
        assert check(tree / name) == getattr(Path, check.__name__)(tree / name), name


@pytest.mark.parametrize("pattern", ["*", ".*", "f?le", "*/*.wal", "missing/*"])
def test_the_matches_are_those_of_pathlib(tree, pattern):
    assert sorted(lookup.glob(tree, pattern)) == sorted(tree.glob(pattern))


@pytest.mark.parametrize("code", [errno.EIO, errno.EMFILE, errno.EACCES])
@pytest.mark.parametrize("look", [*CHECKS, lambda path: lookup.glob(path, "*")])
def test_other_errors_are_raised(tree, look, code, monkeypatch):
    def fail(*_, **__):
        raise OSError(code, os.strerror(code))

    with monkeypatch.context() as patch:
        patch.setattr(os, "stat", fail)
        patch.setattr(os, "listdir", fail)
        with pytest.raises(OSError, match=os.strerror(code)):
            look(tree)


def test_the_keepers_of_data_do_not_ask_pathlib():
    methods = {"glob", "rglob", *(check.__name__ for check in CHECKS)}
    places = [ROOT / name for name in KEEPERS_OF_DATA]
    found = [
        f"{path.relative_to(ROOT)}:{call.lineno}"
        for place in places
        for path in (place.rglob("*.py") if place.is_dir() else [place])
        for call in ast.walk(ast.parse(path.read_text()))
        if isinstance(call, ast.Call) and isinstance(call.func, ast.Attribute)
        if call.func.attr in methods
        if ast.unparse(call.func.value) not in ("lookup", "self", "os.path")
        if not any(word.arg == "follow_symlinks" for word in call.keywords)  # of os.scandir
    ]
    assert found == []
