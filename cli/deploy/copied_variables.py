"""Loads a project with the variables of another stack, for `--env-from`.

The stack gets copies of those that it does not have yet. So a later change in the other stack,
such as that of a database's password, does not break it.
"""

import contextlib
import errno
import os
from collections.abc import Callable, Collection
from pathlib import Path

import msgspec
from msgspec.structs import replace

from cli.client.client import Client
from cli.client.deployed_stack import stack_path
from cli.client.errors import CliError, ignore_not_found
from common.compose.decode_text import ReadFile
from common.compose.env_templates import has_escape
from common.compose.project import LoadOptions, Project
from common.compose.variable_usage import referenced_variables
from common.errors import Invalid
from common.model.stack_inputs import COPIED_FROM, PROJECT, EnvFile, EnvVariable, StackInputs

Load = Callable[[LoadOptions, ReadFile], Project]


def fetch_variables(client: Client, source: str) -> StackInputs:
    """Return the variables of the stack `source`. Raises CliError."""
    stack = ignore_not_found(lambda: client.get(stack_path(source), inputs=True)) or {}
    inputs: StackInputs | None = msgspec.convert(stack.get("Inputs"), StackInputs | None)
    if inputs is None:
        raise CliError(
            f"--env-from: stack {source} is not found, or has no stored variables; a role needs "
            f"--env-from {source} in `shoal access add`"
        )
    return inputs


def load_with_copies(
    load: Load, request: LoadOptions, read: ReadFile, source: str, inputs: StackInputs
) -> Project:
    """Return the project with the `inputs` of the stack `source`. Raises what `load` raises."""
    stored = request.stored or StackInputs()
    if request.overwrite_env:
        stored = replace(stored, files=(), untrusted=())
    request = replace(request, overwrite_env=False)
    read = _without_project_env_files(request, read, {".env", *inputs.project_files})

    def with_copies(present: StackInputs) -> StackInputs:
        merged = _with_missing(present, inputs)
        # Only the loaded files show which values the command has brought along.
        project = load(replace(request, stored=merged), read)
        from_shell = referenced_variables(project) & project.shell.keys()
        from_files = {line.name for line in project.env_store.chosen[PROJECT] if line.place}
        return _with_own_values(merged, from_shell, from_files)

    stored = with_copies(stored)
    if stored.untrusted:
        with contextlib.suppress(Invalid):  # the files may need a variable that only this stack has
            stored = _trusting_same(stored, with_copies(StackInputs()))
    project = load(replace(request, stored=stored), read)
    # The leader notes this as the origin, so that no file replaces a copy unasked.
    store = project.env_store
    for key in store.chosen:
        if key == PROJECT or key not in store.sources:
            store.sources.setdefault(key, []).append(COPIED_FROM + source)
    return project


def _with_missing(stored: StackInputs, source: StackInputs) -> StackInputs:
    files = {file.path: file.variables for file in stored.files}
    copied: set[str] = set()
    for file in source.files:
        present = files.get(file.path, ())
        names = {line.name for line in present}
        missing = [
            _copy(line)
            for line in file.variables
            if line.name not in names and not (line.is_pinned and line.text is None)
        ]
        files[file.path] = (*present, *missing)
        copied.update(line.name for line in missing)
    return replace(
        stored,
        files=tuple(EnvFile(path=path, variables=files[path]) for path in sorted(files)),
        project_files=stored.project_files or source.project_files,
        untrusted=tuple(sorted({*stored.untrusted, *copied.intersection(source.untrusted)})),
    )


def _copy(line: EnvVariable) -> EnvVariable:
    """A pin would beat the stack's own values. It stays only where it makes an escape a text."""
    is_pinned = line.is_pinned and has_escape(line.text or "")
    return EnvVariable(name=line.name, text=line.text, is_pinned=is_pinned)


def _trusting_same(stored: StackInputs, fresh: StackInputs) -> StackInputs:
    """Trust what another holder has copied, if this command would copy just the same."""

    def lines(inputs: StackInputs) -> set[tuple[str, str, str | None]]:
        return {
            (line.name, file.path, line.text) for file in inputs.files for line in file.variables
        }

    doubtful = {name for name, _, _ in lines(stored) ^ lines(fresh)} | {*fresh.untrusted}
    return replace(stored, untrusted=tuple(name for name in stored.untrusted if name in doubtful))


def _with_own_values(
    stored: StackInputs, from_shell: Collection[str], from_files: Collection[str]
) -> StackInputs:
    """Let the command's values also reach the services that have their names in an `env_file`.

    A line without a text takes its value from the shell or the project. So the other stack's value
    is not stored, and cannot come back in a later deployment.
    """
    files = []
    for file in stored.files:
        names = {*from_shell} if file.path == PROJECT else {*from_shell, *from_files}
        lines = (
            replace(line, text=None) if line.name in names and not line.is_pinned else line
            for line in file.variables
        )
        files.append(replace(file, variables=tuple(lines)))
    return replace(stored, files=tuple(files))


def _without_project_env_files(
    request: LoadOptions, read: ReadFile, names: Collection[str]
) -> ReadFile:
    """Hide the project's env files with these `names`, unless the command names them.

    Its .env may have the keys of production, and the other stack's file may be out of date.
    """

    def absolute(path: Path) -> Path:
        return Path(os.path.normpath(request.directory / path))

    directories = {request.directory, *request.directory.parents}
    directories.update(absolute(file).parent for file in request.files)
    hidden = {directory / name for directory in directories for name in names}
    hidden.difference_update(map(absolute, request.env_files))

    def read_others(path: Path) -> bytes:
        if path in hidden:
            raise FileNotFoundError(errno.ENOENT, "it is not read with --env-from")
        return read(path)

    return read_others
