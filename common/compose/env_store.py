"""Combines the env files of a checkout with those that its stack has stored. Does no I/O."""

import os.path
from collections.abc import Mapping, Sequence
from pathlib import Path

from common.compose import env_files
from common.compose.decode_text import ReadFile, read_text
from common.compose.env_files import Line
from common.compose.variables import names_in
from common.errors import Invalid
from common.model.stack_inputs import PROJECT, EnvFile, Scope, StackInputs


class EnvStore:
    """Chooses the lines of each env file, and remembers them in `chosen`.

    A pinned variable beats the checkout, and the checkout beats what else is stored.
    """

    def __init__(self, inputs: StackInputs | None, *, overwrite: bool = False) -> None:
        """With `overwrite`, a file of the checkout replaces the stored one as a whole."""
        self.inputs = inputs
        self.root = Path("/")
        self.chosen: dict[str, list[Line]] = {}
        self.missing: set[str] = set()  # the files that the checkout lacks
        self.overruled: dict[str, None] = {}  # pinned variables that differ in the checkout
        self.untrusted: set[Line] = set()  # chosen lines that only the role deploy has written
        self.project_files: list[str] = []
        self.scopes: dict[str, Scope] = {}
        self._stored = {file.path: lines_of(file) for file in (inputs or StackInputs()).files}
        self._overwrite = overwrite

    def key(self, path: Path) -> str:
        return os.path.relpath(path, self.root)

    def has(self, path: Path) -> bool:
        return self.key(path) in self._stored

    def read(
        self, read_file: ReadFile, path: Path, name: str, *, is_raw: bool = False
    ) -> tuple[list[Line], str]:
        """Return the lines for the file at `path`, and its text in the checkout. Raises Invalid."""
        try:
            text = read_text(read_file, path, name)
        except Invalid as error:
            if isinstance(error.__cause__, FileNotFoundError):
                self.missing.add(self.key(path))
                if self.has(path):
                    return self.choose(self.key(path), None), ""
            raise
        if not text.strip() and not self._overwrite:  # from `touch`, or an unset secret of CI
            self.missing.add(self.key(path))
            return self.choose(self.key(path), None), ""
        local = env_files.raw_lines(text) if is_raw else env_files.lines(text, f"{name}: ")
        return self.choose(self.key(path), list(local)), text

    def choose(self, key: str, local: Sequence[Line] | None) -> list[Line]:
        """Return the lines for the file `key`. `local` is None if the checkout lacks it."""
        self.chosen[key] = found = self._merge(key, local)
        names = {*self.inputs.untrusted} if self.inputs else set()
        own = {(one.name, one.text) for one in local or () if one.place}
        self.untrusted |= {v for v in found if v.name in names and (v.name, v.text) not in own}
        return found

    def _merge(self, key: str, local: Sequence[Line] | None) -> list[Line]:
        stored = self._stored.get(key, [])
        if local is None or self._overwrite:
            return list(stored if local is None else local)
        every = (*self._stored.get(PROJECT, ()), *stored)
        pins = {one.name: one for one in every if one.is_pinned}
        texts = {one.name: one.text for one in local}
        self.overruled |= {n: None for n in pins if n in texts and texts[n] != pins[n].text}
        # A line that has left an env_file is removed. But a variable that the compose file still
        # uses is more likely one that this checkout has not heard of.
        kept = [
            one for one in stored if one.name not in texts and (one.is_pinned or key == PROJECT)
        ]
        return [
            *(one for one in kept if not names_in(one.text or "")),
            *(pins.get(one.name, one) for one in local),
            *(one for one in kept if names_in(one.text or "")),
        ]


def lines_of(file: EnvFile) -> list[Line]:
    return [Line(one.name, one.text, is_pinned=one.is_pinned) for one in file.variables]


def values_of(inputs: StackInputs) -> dict[str, Mapping[str, str]]:
    """Return the values of each stored file. Raises Invalid."""
    files = {file.path: lines_of(file) for file in inputs.files}
    own = env_files.evaluate(files.pop(PROJECT, []), inputs.shell).values
    others = {key: env_files.evaluate(one, own | inputs.shell).values for key, one in files.items()}
    return {PROJECT: own, **others}
