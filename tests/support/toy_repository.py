"""Makes small git repositories for the tests of tools that read the working tree."""

from collections.abc import Mapping
from pathlib import Path

from tests.support.working_tree import git


def write_files(root: Path, files: Mapping[str, str]) -> None:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


def commit(root: Path, files: Mapping[str, str]) -> None:
    """Write `files`, and commit all changes. The first call makes the repository."""
    write_files(root, files)
    git(root, "init", "--quiet")
    git(root, "add", "--all")
    author = ["-c", "user.name=test", "-c", "user.email=test@example.com"]
    git(root, *author, "commit", "--quiet", "--no-gpg-sign", "--allow-empty", "--message=Change")
