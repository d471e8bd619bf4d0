"""Reads the project in the working directory, together with the stack that it is deployed as."""

import contextlib
import functools
import os
import sys
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

import click
from msgspec.structs import replace

from cli.client.client import Client
from cli.client.deployed_stack import as_before_removal, fetch_deployed_stack
from cli.client.errors import CliError
from cli.deploy import copied_variables, remembered_options, untrusted_values
from cli.deploy.remembered_options import GivenOptions
from cli.output import format as fmt
from cli.waiting.deployment import fetch_history_to_deploy
from common.compose import stack_spec
from common.compose.decode_text import FILE_BYTES_MAX, ReadFile
from common.compose.project import (
    LoadOptions,
    NoComposeFile,
    Project,
    find_project_name,
    load_project,
)
from common.compose.swarm_ignored_keys import DeployedStack
from common.compose.variable_usage import referenced_variables, service_env_files
from common.errors import Invalid
from common.model.stack_inputs import PROJECT, ContentOptions, StackInputs, variables_by_place

_NO_NAME = "name the STACK, or write name: into the compose file"


class Checkout(NamedTuple):
    project: Project
    deployed: DeployedStack
    options: ContentOptions  # as the stack remembers them
    recalled_flags: list[str]  # the options that were left out, and come from the stack
    remembered: ContentOptions | None  # the stack's options so far


def read_checkout(
    client: Client,
    name: str | None,
    given: GivenOptions,
    *,
    overwrite_env: bool,
    keep_env: bool,
    trust_env: bool,
    env_from: str | None = None,
    reset_env: Collection[str] = (),
) -> Checkout:
    """Read the deployed stack, and then the compose files with its variables and options.

    Raises CliError, Invalid and UsageError.
    """
    if keep_env and overwrite_env:
        raise click.UsageError("--keep-env reads no env file; leave out --overwrite-env")
    if keep_env and reset_env:
        raise click.UsageError("--keep-env reads no env file; leave out --reset-env")
    if keep_env and env_from is not None:
        raise click.UsageError("--keep-env changes no variable; leave out --env-from")
    read = functools.cache(_read_file)
    request = _request(name, given)
    deployed, name = _fetch_stack(client, request, given, read)
    if env_from in ("", name):
        raise click.UsageError("--env-from needs the name of another stack")
    deployed = as_before_removal(deployed)
    stored = deployed.inputs or deployed.leftover
    if deployed.removed is not None or deployed.leftover is not None:
        stored = _inherited(stored, request.directory)
        request = replace(request, is_leftover=True)
    if stored is not None and trust_env:
        stored = _trusted(stored)
    if stored is not None:
        stored = _without_pins(stored, reset_env)
    if keep_env and stored is None:
        raise CliError(f"--keep-env: stack {name} has no stored variables; leave the flag out")
    remembered = stored.options if stored is not None else None
    with_shell = remembered_options.with_shell(given, os.environ)
    unread_env_files = with_shell.env_files if keep_env else ()
    if keep_env:  # a file that is not read must not become the stack's
        with_shell = with_shell._replace(env_files=())
    recall = functools.partial(
        remembered_options.recall,
        with_shell,
        directory=request.directory,
        exists=os.path.exists,
        unread_env_files=unread_env_files,
    )
    try:
        options, flags = recall(remembered)
    except remembered_options.UnapprovedOptions as error:
        if not request.is_leftover:
            raise
        # A refusal would leave the stack down, in the middle of a script that has removed it.
        fmt.show_warnings({"Warnings": [f"the removed stack's options do not count: {error}"]})
        remembered = None
        options, flags = recall(None)
    request = replace(
        request, name=name, stored=stored, overwrite_env=overwrite_env, keep_env=keep_env
    )
    # What the shell has chosen is left to the loader, which reads it as Compose does.
    if not with_shell.files:
        request = replace(request, files=tuple(map(Path, options.files)))
    if not with_shell.env_files:
        request = replace(request, env_files=tuple(map(Path, options.env_files)))
    if env_from is None:
        project = _load(request, read)
    else:
        copies = copied_variables.fetch_variables(client, env_from)
        if trust_env:
            copies = _trusted(copies)
        project = copied_variables.load_with_copies(_load, request, read, env_from, copies)
    options = remembered_options.to_remember(options, request.directory, project.root)
    if remembered is not None and not options.env_files:
        options = replace(options, env_files=remembered.env_files)
    return Checkout(project, deployed, options, flags, remembered)


def read_project_name() -> str:
    """Return the stack's name by the project alone, or "" if it surely has none.

    Raises UsageError if the project cannot be read.
    """
    try:
        return find_project_name(_request(None, GivenOptions((), (), ())), os.environ, _read_file)
    except NoComposeFile as error:
        return error.stack
    except Invalid as error:
        raise click.UsageError(f"name the STACK, as the project cannot be read: {error}") from error


def read_alone(name: str | None, given: GivenOptions) -> Project:
    """Read the compose files without a cluster. Raises Invalid and UsageError."""
    return _load(_request(name, given), _read_file)


def _request(name: str | None, given: GivenOptions) -> LoadOptions:
    if name == "":  # probably an unset variable, which must not choose the stack in the file
        raise click.UsageError("STACK is empty; give a name, or leave it out")
    files = tuple(map(Path, given.files))
    return LoadOptions(_working_directory(), files, tuple(map(Path, given.env_files)), name or "")


def _fetch_stack(
    client: Client, request: LoadOptions, given: GivenOptions, read: ReadFile
) -> tuple[DeployedStack, str]:
    present = replace(request, env_files=tuple(filter(Path.exists, request.env_files)))
    if request.env_files and not present.env_files:  # .env could name another stack
        present = replace(present, env_files=(Path(os.devnull),))
    name = find_project_name(present, os.environ, read)
    if not name:
        raise click.UsageError(_NO_NAME)
    try:
        # Before the builds, so that this deployment cannot overtake one that is made meanwhile.
        return fetch_deployed_stack(client, name, fetch_history_to_deploy(client, name)), name
    except CliError as error:
        try:
            project = _load(request, read)
            profiles = given.profiles or project.profiles
            stack_spec.convert_stack_and_builds(project, name, profiles)
        except Invalid as in_files:  # both, as the cluster may have what the files lack
            error.args = (f"{in_files}\nError: {error}",)
        raise


def _inherited(leftover: StackInputs | None, directory: Path) -> StackInputs | None:
    """Return a removed stack's inputs; without its options, if this is another project."""
    if leftover is None or leftover.options is None:
        return leftover
    is_same = remembered_options.can_repeat(leftover.options, directory, os.path.exists)
    return leftover if is_same else replace(leftover, options=None)


def _trusted(inputs: StackInputs) -> StackInputs:
    options = inputs.options and replace(inputs.options, is_untrusted=False)
    return replace(inputs, untrusted=(), untrusted_paths=(), options=options)


def _without_pins(inputs: StackInputs, names: Collection[str]) -> StackInputs:
    files = []
    for file in inputs.files:
        lines = (line for line in file.variables if not (line.is_pinned and line.name in names))
        files.append(replace(file, variables=tuple(lines)))
    return replace(inputs, files=tuple(files))


def check_reset_variable(checkout: Checkout, name: str) -> None:
    """Raise Invalid unless the checkout has a value wherever --reset-env drops one.

    Call this after the stack was made, which reads the env files of the services.
    """
    project = checkout.project
    stored = checkout.deployed.inputs or checkout.deployed.leftover or StackInputs()
    written = {
        key
        for key, lines in project.env_store.chosen.items()
        if any(line.name == name and line.source for line in lines)
    }
    pinned = {
        key
        for (key, _), line in variables_by_place(stored).items()
        if line.name == name and line.is_pinned and line.text is not None
    }
    readers = service_env_files(project)
    if name in referenced_variables(project) and name not in project.environment:
        readers.add(PROJECT)
    lacking = {key or ".env" for key in (pinned & readers) - written}
    if lacking or not written:
        where = " and ".join(sorted(lacking)) or "an env file"
        raise Invalid(f"--reset-env {name}: this checkout has no value for it; add one to {where}")


def _load(request: LoadOptions, read: ReadFile) -> Project:
    stored_names = request.stored.project_files if request.stored else ()
    for path in request.env_files:
        if not path.exists() and path.name not in stored_names:
            raise click.BadParameter(f"File '{path}' does not exist.", param_hint="'--env-file'")
    with untrusted_values.hiding_shell(request, os.environ):
        return load_project(request, dict(os.environ), read)


def _read_file(path: Path) -> bytes:
    """Return the content of a file, or standard input for "-".

    Of a file that is too large, return only enough to show that.
    """
    if str(path) != "-" and not path.is_fifo():
        return _read_start(path)
    # A pipe can be read only once, but a command reads its checkout again after a wait.
    context = click.get_current_context(silent=True)
    pipes: dict[Path, bytes] = context.meta.setdefault(__name__, {}) if context else {}
    if path not in pipes:
        pipes[path] = _read_start(path)
    return pipes[path]


def _read_start(path: Path) -> bytes:
    if str(path) == "-":
        return sys.stdin.buffer.read(FILE_BYTES_MAX + 1)
    with path.open("rb") as file:
        return file.read(FILE_BYTES_MAX + 1)


def _working_directory() -> Path:
    """Return the current directory. Like $PWD in a shell, its path can contain symbolic links."""
    named = Path(os.environ.get("PWD", ""))
    with contextlib.suppress(OSError):
        if named.is_absolute() and named.samefile("."):
            return named
    return Path.cwd()
