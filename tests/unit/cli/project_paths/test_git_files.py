"""Compares what is read without a git program with what git says."""

import os
import random
import subprocess
from pathlib import Path

import pytest

from cli.project_paths import git_files
from cli.project_paths.git_directory import parse_index

NAMES = ["a", "b", "ab", "A", "a.key", "b.key", "1", "é", "a b", "a ", "#a", "!a", "[a", "x" * 150]
# Not "a**": unlike its manual says, git can let that match slashes.
GLOBS = [
    "a", "b", "A", "*", "**", "?", "??", "*.key", "a*", "*b", "**a", "[ab]", "[!a]", "[^a-b]*",
    "[b-a]", "[]a]", "[a-]", "[[:digit:]]", "[[:odd:]a]", "[a", "\\[a", "\\#a", "#a", "\\!a",
    "a\\ ", "a ", "a b", "a\\", "é",
]  # fmt: skip


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / ".config"))
    monkeypatch.setenv("GIT_CONFIG_NOSYSTEM", "1")


def git(top, *words):
    settings = ["user.name=test", "user.email=test@example.com", "protocol.file.allow=always"]
    options = [word for setting in settings for word in ("-c", setting)]
    command = ["git", "--literal-pathspecs", *options, "-C", top, *words]
    subprocess.run(command, check=True, capture_output=True)


def write(path, text=""):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


def random_files(rng, top, depth=0):
    for name in rng.sample(NAMES, 6):
        if depth < 2 and rng.random() < 0.4:
            yield from random_files(rng, top / name, depth + 1)
        else:
            write(top / name)
            yield top / name


def random_rules(rng):
    def line():
        glob = "/".join(rng.choices(GLOBS, k=rng.choice([1, 1, 1, 2, 3])))
        return rng.choice(["", "", "!", "/", "!/", "**/"]) + glob + rng.choice(["", "", "/", " "])

    return rng.choice(["", "\ufeff"]) + rng.choice(["\n", "\r\n"]).join(line() for _ in range(5))


def described(top):
    known = git_files.list_files(top)
    paths = (Path(above, name) for above, _, names in os.walk(top) for name in names)
    files = [path for path in paths if ".git" not in path.parts]
    ignored = {f for f in files if any(path in known.ignored for path in (f, *f.parents))}
    return known.tracked, ignored, set(known.hidden_edits)


def assert_as_git(top):
    expected = described(top)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", "/nowhere")
        assert described(top) == expected
    return expected


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(40))
def test_random_repositories(tmp_path, seed):
    rng = random.Random(seed)
    top = tmp_path / "project"
    files = list(random_files(rng, top))
    git(top, "init", f"--object-format={rng.choice(['sha1', 'sha256'])}")
    tracked = rng.sample(files, max(3, len(files) // 4))
    git(top, "add", "--", *tracked[1:])
    git(top, "add", "--intent-to-add", "--", tracked[0])
    git(top, "update-index", rng.choice(["--skip-worktree", "--assume-unchanged"]), tracked[1])
    write(tracked[1], "edited")
    if seed % 2:
        git(top, "update-index", "--index-version", "4")
    directories = [top, *(file.parent for file in rng.choices(files, k=2))]
    outer = [top / ".git/info/exclude", tmp_path / ".config/git/ignore"]
    for file in (*outer, *(directory / ".gitignore" for directory in directories)):
        write(file, random_rules(rng))
    assert_as_git(top)
    assert_as_git(tracked[2].parent)


def test_work_trees_submodules_and_links(tmp_path):
    for name in ("library", "project"):
        write(tmp_path / name / "d/kept.key")
        git(tmp_path / name, "init")
        git(tmp_path / name, "add", ".")
        git(tmp_path / name, "commit", "-m", "first")
    git(tmp_path / "project", "worktree", "add", "../tree")
    write(tmp_path / "project/.git/info/exclude", "*.key")
    write(tmp_path / "mine", "*.LOCAL")
    git(tmp_path, "config", "--global", "core.excludesFile", "~/mine")
    top = tmp_path / "tree"
    git(top, "config", "core.ignoreCase", "true")
    git(top, "submodule", "add", tmp_path / "library", "sub")
    for name in ("d/a.key", "d/a.local", "d/new", "sub/b.local"):
        write(top / name)
    tracked, ignored, _ = assert_as_git(top)
    assert {top / "d/kept.key", top / "sub/d/kept.key"} <= tracked
    assert ignored == {top / "d/a.key", top / "d/a.local"}
    assert_as_git(top / "sub")
    (tmp_path / "link").symlink_to(top / "d")
    assert_as_git(tmp_path / "link")


def test_a_project_in_an_ignored_directory_has_no_ignored_files(tmp_path):
    git(tmp_path, "init")
    write(tmp_path / ".gitignore", "*")
    write(tmp_path / "project/d/a")
    assert assert_as_git(tmp_path / "project") == (set(), set(), set())


def test_a_work_tree_without_its_repository_still_ignores_files(tmp_path, monkeypatch):
    write(tmp_path / ".git", f"gitdir: {tmp_path}/not-mounted\n")
    write(tmp_path / ".gitignore", "*.key")
    write(tmp_path / "a.key")
    monkeypatch.setenv("PATH", "/nowhere")
    assert described(tmp_path) == (set(), {tmp_path / "a.key"}, set())


@pytest.mark.parametrize("version", "24")
def test_a_torn_index_has_all_entries_or_none(tmp_path, version):
    for name in ("a", "ab"):
        write(tmp_path / name)
    git(tmp_path, "init")
    git(tmp_path, "add", ".")
    git(tmp_path, "update-index", "--index-version", version)
    data = (tmp_path / ".git/index").read_bytes()
    found = {tuple(entry.name for entry in parse_index(data[:end], 20)) for end in range(len(data))}
    assert found == {(), ("a", "ab")}
