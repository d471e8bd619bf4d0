"""Asks git about the files of a project. Without a repository, it knows of none.

Without a git program, or if git refuses the repository, as it does another user's, the index and
the .gitignore files are read, but not the history.
"""

import os
import shutil
import subprocess
from collections.abc import Collection, Container, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from cli.project_paths.git_directory import GitDirectory
from cli.project_paths.git_ignore import IgnoredPaths
from common.errors import Invalid

_GIT_S = 30
_SUBMODULE_MODE = b" 160000 "
_COMMITS_MAX = 2000  # that are searched for removals; a long history would delay each deployment
_VERSIONS_MAX = 100  # of one file; each costs a call of git


class GitFiles(NamedTuple):
    """What git knows of the files in `top`."""

    top: Path
    tracked: set[Path]  # with their directories
    ignored: Container[Path]
    hidden_edits: Collection[Path] = ()  # tracked and changed, but `git status` does not show them
    has_history: bool = False  # git tracks files here, and can say which ones it has had

    def without_links(self, path: Path) -> Path:
        """Return git's name for what `path` leads to."""
        return self.top / os.path.relpath(os.path.realpath(path), self.top.resolve())


def list_files(top: Path) -> GitFiles:
    """Return the files in `top` that git tracks or ignores. Raises Invalid."""
    root = _repository_root(top)
    if root is not None and (shutil.which("git") is None or _is_refused(root)):
        return _read_without_program(GitDirectory(root), top)
    tracked = _with_directories(_paths(top, "ls-files", "-z", "--recurse-submodules"))
    ignored = _paths(
        top, "ls-files", "-z", "--others", "--ignored", "--exclude-standard", "--directory"
    )
    return GitFiles(top, tracked, set(ignored), _hidden_edits(top), has_history=bool(tracked))


def _read_without_program(git: GitDirectory, top: Path) -> GitFiles:
    prefix = "".join(f"{name}/" for name in top.resolve().relative_to(git.root).parts)
    entries = {
        top / entry.name.removeprefix(prefix): entry
        for entry in git.entries()
        if entry.name.startswith(prefix)
    }
    tracked = _with_directories(entries)
    may_be_edited = {path for path, entry in entries.items() if entry.hides_edits}
    return GitFiles(top, tracked, IgnoredPaths(git, top, tracked), may_be_edited)


def _with_directories(files: Iterable[Path]) -> set[Path]:
    paths = set(files)
    directories = {path.parent for path in paths}
    return paths | directories | {above for path in directories for above in path.parents}


def _repository_root(top: Path) -> Path | None:
    real = top.resolve()
    above = (real, *real.parents)
    return next((path for path in above if _is_repository_marker(path / ".git")), None)


def _is_refused(root: Path) -> bool:
    """Whether git does not open the repository. Raises Invalid if its index is damaged."""
    done = _call(root, "ls-files", "--", ".git")  # reads the index, and lists nothing
    if done is None or done.returncode == 0:
        return False
    if not _run(root, "rev-parse", "--git-dir"):
        return True
    words = done.stderr.decode(errors="replace").strip()
    raise Invalid(f"git cannot say which files of {root} it ignores:\n{words}")


def _is_repository_marker(path: Path) -> bool:
    """Whether `path` is a .git that has something in it. A work tree's is a file."""
    return os.path.isfile(path) or os.path.lexists(path / "HEAD")


def _hidden_edits(top: Path) -> set[Path]:
    """Return the changed files that have the flag --skip-worktree or --assume-unchanged."""
    digests: dict[bytes, bytes] = {}  # by name
    for line in _run(top, "ls-files", "-z", "-v", "--stage").split(b"\0"):
        status, _, name = line.partition(b"\t")
        is_flagged = status.startswith((b"S ", b"s ", b"h "))
        if is_flagged and b"\n" not in name and (top / os.fsdecode(name)).is_file():
            digests[name] = status.split()[2]
    if not digests:
        return set()
    paths = [top / os.fsdecode(name) for name in digests]
    given = b"\n".join(os.fsencode(path.absolute()) for path in paths)
    present = _run(top, "hash-object", "--stdin-paths", given=given).split()
    compared = zip(paths, digests.values(), present, strict=False)  # git may have failed
    return {path for path, committed, digest in compared if digest != committed}


def list_removed(git: GitFiles, directory: Path) -> list[str]:
    """Return the files that git has had in `directory` and that are gone, the latest first.

    Raises Invalid.
    """
    real = git.without_links(directory)
    options = ("-z", "--name-only", "--no-renames", "--relative", "--diff-filter=D")
    within = ("--", os.path.relpath(real, git.top))
    paths = _paths(git.top, "diff", *options, "HEAD", *within)
    if commits := _run(git.top, "rev-list", f"--max-count={_COMMITS_MAX}", "HEAD"):
        walk = ("--no-walk", "--stdin", "--no-show-signature", "--format=")
        paths += _paths(git.top, "log", *walk, *options, *within, given=commits)
    gone = (path for path in paths if path.is_relative_to(real) and not os.path.lexists(path))
    return [str(path.relative_to(real)) for path in dict.fromkeys(gone)]


def list_not_checked_out(git: GitFiles, directory: Path) -> list[str]:
    """Return the empty submodules in `directory`, and what a sparse checkout leaves out there.

    "" stands for `directory` itself. Raises Invalid.
    """
    real = git.without_links(directory)
    within = ("--", os.path.relpath(real, git.top))
    names = []
    for line in _run(git.top, "ls-files", "-z", "-t", "--stage", *within).split(b"\0"):
        status, _, name = line.partition(b"\t")
        path = git.top / os.fsdecode(name)
        is_sparse = status.startswith(b"S ") and not os.path.lexists(path)
        is_empty_submodule = _SUBMODULE_MODE in status and not any(path.glob("*"))
        if (is_sparse or is_empty_submodule) and path.is_relative_to(real):
            names.append("/".join(path.relative_to(real).parts))
    return names


def list_uncommitted(git: GitFiles, path: Path) -> list[str]:
    """Return the tracked files at or in `path` that differ from the commit. Raises Invalid."""
    real = git.without_links(path)
    options = ("-z", "--name-only", "--no-renames", "--relative")
    paths = _paths(git.top, "diff", *options, "HEAD", "--", os.path.relpath(real, git.top))
    return [str(file.relative_to(real.parent)) for file in paths if file.is_relative_to(real)]


def committed_versions(file: Path) -> Iterator[bytes]:
    """Yield what `file` has had in git, the latest first; nothing unless it is as committed.

    Raises Invalid.
    """
    top = file.parent
    digest = _run(top, "rev-parse", "--verify", "--quiet", f"HEAD:./{file.name}")
    if not digest or digest != _run(top, "hash-object", "--", file.name):
        return
    commits = _run(top, "rev-list", f"--max-count={_VERSIONS_MAX}", "HEAD", "--", file.name)
    for commit in commits.decode().split():
        yield _run(top, "cat-file", "blob", f"{commit}:./{file.name}")


def _paths(top: Path, *words: str, given: bytes = b"") -> list[Path]:
    names = _run(top, *words, given=given).split(b"\0")
    return [top / os.fsdecode(name) for name in names if name not in (b"", b"./")]


def _run(top: Path, *words: str, given: bytes = b"") -> bytes:
    done = _call(top, *words, given=given)
    return done.stdout if done is not None and done.returncode == 0 else b""


def _call(top: Path, *words: str, given: bytes = b"") -> subprocess.CompletedProcess[bytes] | None:
    """Run git. Return None if it is not installed."""
    command = ["git", "--no-optional-locks", "--literal-pathspecs", "-C", str(top), *words]
    try:
        return subprocess.run(command, input=given, capture_output=True, timeout=_GIT_S)
    except FileNotFoundError:
        return None
    except subprocess.TimeoutExpired as error:
        raise Invalid(f"git did not list its files within {_GIT_S} s; try again") from error
