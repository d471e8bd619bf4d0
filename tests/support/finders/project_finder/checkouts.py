"""Keeps the directories from which the team deploys, and knows who wrote each file in them."""

import dataclasses
import os
import subprocess
from pathlib import Path
from typing import NamedTuple

from common.model.access_control import ALL_STACKS, AccessRole, Caller
from tests.support.finders.project_finder.project import STACK, Layout

ROLE = "the role deploy"
_GIT = ("git", "-c", "user.name=x", "-c", "user.email=x@example.com", "-c", "maintenance.auto=0")


class Commit(NamedTuple):
    """What the team shares. Without git, it is copied from one directory to the next."""

    layout: Layout
    files: dict[str, str]
    hash: str = ""
    removed: frozenset[str] = frozenset()  # by this commit or an earlier one


class LocalFile(NamedTuple):
    text: str
    is_shared: bool  # it is part of the commit
    is_in_git: bool  # and this checkout can tell
    is_leftover: bool  # no person wrote it: a local run did, or it was downloaded


@dataclasses.dataclass
class Checkout:
    """`private` has the files that are in no commit, and `edits` the changes of those that are."""

    owner: str
    directory: Path
    has_git: bool
    commit: Commit
    private: dict[str, LocalFile] = dataclasses.field(default_factory=dict)
    edits: dict[str, str] = dataclasses.field(default_factory=dict)
    env_files: dict[str, dict[str, str]] = dataclasses.field(default_factory=dict)
    _on_disk: dict[str, str] = dataclasses.field(default_factory=dict)

    @property
    def layout(self) -> Layout:
        return self.commit.layout

    @property
    def is_role(self) -> bool:
        return self.owner == "ci" and "ci-admin" not in self.layout.traits

    @property
    def sender(self) -> str:
        """Who deploys, as far as a cluster can tell: a role, or an admin in one directory."""
        return ROLE if self.is_role else self.directory.name

    @property
    def caller(self) -> Caller:
        if self.is_role:
            return Caller(name="ci", via="access", role=AccessRole.DEPLOY, stacks=(STACK,))
        name = "root" if "one-login" in self.layout.traits else self.owner
        return Caller(name=name, via="access", role=AccessRole.ADMIN, stacks=(ALL_STACKS,))

    def files(self) -> dict[str, LocalFile]:
        shared = self.commit.files | self.edits
        return self.private | {
            name: LocalFile(text, is_shared=True, is_in_git=self.has_git, is_leftover=False)
            for name, text in shared.items()
        }

    def write(self, name: str, text: str, *, is_leftover: bool) -> None:
        if name in self.commit.files:
            self.edits[name] = text
        else:
            self.private[name] = LocalFile(text, False, False, is_leftover)

    def pull(self, commit: Commit) -> None:
        """Go to `commit`, without the edits. Private files move with a renamed directory."""
        self.commit = commit
        self.edits = {}
        for name in commit.files:
            self.private.pop(name, None)

    def move(self, directory: Path) -> None:
        """Continue in a new directory, as a CI job may. `save` fills it."""
        self.directory = directory
        self._on_disk = {}

    def publish(self, layout: Layout, files: dict[str, str]) -> Commit:
        """Make and return the commit that follows this checkout's."""
        parent = self.commit.hash
        before = self._shared_paths()
        removed = self.commit.removed.union(self.commit.files) - files.keys()
        self.pull(Commit(layout, files, parent, frozenset(removed)))
        self.save()
        if self.has_git:
            gone = sorted(before - self._shared_paths())
            self._git("update-index", "--add", *self._shared_paths(), "--force-remove", *gone)
            self._git("commit", "--quiet", "--allow-empty", "-m", "Change")
            self.commit = self.commit._replace(hash=self._head.read_text())
        return self.commit

    def save(self, layout: Layout | None = None) -> None:
        """Bring the directory up to date, with the compose files of `layout` if it is given."""
        wanted = (layout or self.layout).files()
        wanted |= {self.layout.path(name): file.text for name, file in self.files().items()}
        for path, values in self.env_files.items():
            wanted[path] = "".join(f"{name}={value}\n" for name, value in values.items())
        for path in self._on_disk.keys() - wanted.keys():
            _remove(self.directory / path)
        for path, text in wanted.items():
            if self._on_disk.get(path) != text:
                (self.directory / path).parent.mkdir(parents=True, exist_ok=True)
                (self.directory / path).write_text(text)
        self._on_disk = wanted
        if self.has_git:
            self._check_out()

    def _shared_paths(self) -> set[str]:
        return {*self.layout.files(), *map(self.layout.path, self.commit.files)}

    @property
    def _head(self) -> Path:
        return self.directory / ".git/refs/heads/main"

    def _check_out(self) -> None:
        """Give git the commit and its index. All clones share their objects, to save calls."""
        if not self._head.parent.exists():
            self._head.parent.mkdir(parents=True)
            objects = self.directory.parent / "objects"
            objects.mkdir(exist_ok=True)
            (self.directory / ".git/objects").symlink_to(objects)
            (self.directory / ".git/HEAD").write_text("ref: refs/heads/main\n")
        is_current = self._head.exists() and self._head.read_text() == self.commit.hash
        if self.commit.hash and not is_current:
            self._head.write_text(self.commit.hash)
            self._git("read-tree", "HEAD")

    def _git(self, *words: str) -> None:
        subprocess.run([*_GIT, *words], cwd=self.directory, check=True, capture_output=True)


def _remove(path: Path) -> None:
    """Remove a file, and, as git does, the directories that are empty without it."""
    path.unlink()
    if not any(path.parent.iterdir()):
        os.removedirs(path.parent)
