"""Asks git about the working tree. Uncommitted changes count, and ignored files do not."""

import hashlib
import os
import re
import subprocess
from pathlib import Path

_HUNK = re.compile(r"^@@ -\S+ \+(\d+)(?:,(\d+))? @@", re.MULTILINE)


class GitError(Exception):
    """Git is missing, or has refused a command."""


def git(root: Path, *arguments: str) -> str:
    """Return the output. Raises GitError, as do all functions here."""
    command = ["git", "--no-optional-locks", "-C", str(root), *arguments]
    try:
        result = subprocess.run(command, capture_output=True, check=False)
    except FileNotFoundError as error:
        raise GitError("git is not installed") from error
    if result.returncode != 0:
        raise GitError(f"git {' '.join(arguments)}: {os.fsdecode(result.stderr).strip()}")
    return os.fsdecode(result.stdout)


def list_files(root: Path) -> list[str]:
    names = {*_untracked(root), *git(root, "ls-files", "-z").split("\0")}
    return sorted(name for name in names if (root / name).is_symlink() or (root / name).is_file())


def new_lines(root: Path, base: str) -> dict[str, set[int]]:
    """Return the numbers of the lines that `base` does not have, for each changed Python file."""
    try:
        commit = git(
            root, "rev-parse", "--verify", "--end-of-options", f"{base}^{{commit}}"
        ).strip()
    except GitError as error:
        raise GitError(f"git has no commit {base!r}; name a commit or a local branch") from error
    options = ["--unified=0", "--find-renames", "--no-color", "--no-ext-diff", "--no-prefix"]
    diff = git(root, "-c", "core.quotePath=false", "diff", *options, commit, "--", "*.py")
    found = {}
    for part in diff.split("\ndiff --git "):
        if header := re.search(r"^\+\+\+ (.*\.py)\t?$", part, re.MULTILINE):
            hunks = [(int(first), int(count or 1)) for first, count in _HUNK.findall(part)]
            found[header[1]] = {first + step for first, count in hunks for step in range(count)}
    for name in _untracked(root):
        if name.endswith(".py"):
            found[name] = set(range(1, (root / name).read_bytes().count(b"\n") + 2))
    return found


def digest_files(root: Path) -> str:
    """Return a digest of the names, contents and executable bits of all files."""
    digest = hashlib.sha256()
    for name in list_files(root):
        path = root / name
        content = os.fsencode(path.readlink()) if path.is_symlink() else path.read_bytes()
        header = (name, path.is_symlink(), os.access(path, os.X_OK), len(content))
        digest.update(ascii(header).encode() + content)
    return digest.hexdigest()


def _untracked(root: Path) -> list[str]:
    return git(root, "ls-files", "-z", "--others", "--exclude-standard").split("\0")[:-1]
