"""Completes the options of `stack deploy` with those that chose the stack's content before."""

import itertools
import os.path
import shlex
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from common.compose.project import STDIN, USUAL_NAMES
from common.errors import Invalid
from common.model.stack_inputs import ContentOptions


class UnapprovedOptions(Invalid):
    """A role has chosen the stored options, and the user has not approved them."""


class GivenOptions(NamedTuple):
    """What the command line says. An empty value means that an option was left out."""

    files: tuple[str, ...] = ()
    env_files: tuple[str, ...] = ()
    profiles: tuple[str, ...] = ()  # ("",): none
    build_all: bool | None = None
    prune: bool | None = None


class Recalled(NamedTuple):
    """The options that count. Paths can be opened from the working directory."""

    options: ContentOptions
    flags: list[str]  # those that come from the stack, as one would type them


def with_shell(given: GivenOptions, shell: Mapping[str, str]) -> GivenOptions:
    """Add the options that Compose's variables in the shell stand for."""
    separator = shell.get("COMPOSE_PATH_SEPARATOR") or ":"
    return given._replace(
        files=given.files or _split(shell.get("COMPOSE_FILE", ""), separator),
        env_files=given.env_files or _split(shell.get("COMPOSE_ENV_FILES", ""), ","),
        profiles=given.profiles or _split(shell.get("COMPOSE_PROFILES", ""), ","),
    )


def _split(text: str, separator: str) -> tuple[str, ...]:
    return tuple(filter(None, map(str.strip, text.split(separator))))


def recall(
    given: GivenOptions,
    stored: ContentOptions | None,
    directory: Path,
    exists: Callable[[Path], bool],
    unread_env_files: tuple[str, ...] = (),
) -> Recalled:
    """Take each option that is not `given` from `stored`. Raises Invalid.

    `unread_env_files` were named beside --keep-env. They approve stored ones of the same names.
    """
    stored = stored or ContentOptions()
    left_out = ContentOptions(
        files=() if given.files else _repeatable(stored.files, directory, exists),
        # A file outside of the project may be anybody's on this computer, and would be stored.
        env_files=() if given.env_files else if_inside(stored.env_files),
        profiles=() if given.profiles else stored.profiles,
        build_all=given.build_all is None and stored.build_all,
        keeps_other_services=given.prune is None and stored.keeps_other_services,
    )
    flags = list(format_flags(left_out))
    unnamed = flags
    if left_out.env_files == unread_env_files:
        unnamed = list(format_flags(replace(left_out, env_files=())))
    if unnamed and stored.is_untrusted:
        raise UnapprovedOptions(
            f"the role deploy has deployed the stack with {' '.join(unnamed)}, which needs your "
            "approval; give these options or others, or add --trust-env"
        )
    base = find_base(left_out.files, directory, exists) if left_out.files else directory
    options = ContentOptions(
        files=given.files or tuple(str(base / file) for file in left_out.files),
        env_files=given.env_files or tuple(str(base / file) for file in left_out.env_files),
        profiles=tuple(filter(None, given.profiles)) or left_out.profiles,
        build_all=bool(given.build_all) or left_out.build_all,
        keeps_other_services=given.prune is False or left_out.keeps_other_services,
    )
    return Recalled(options, flags)


def can_repeat(stored: ContentOptions, directory: Path, exists: Callable[[Path], bool]) -> bool:
    """Whether the checkout in `directory` has the compose files of `stored`."""
    try:
        find_base(_repeatable(stored.files, directory, exists), directory, exists)
    except Invalid:
        return False
    return True


def to_remember(options: ContentOptions, directory: Path, root: Path) -> ContentOptions:
    """Return `options` with paths that hold in other checkouts. `root` has the compose file."""
    base = directory if options.files and root.is_relative_to(directory) else root

    def portable(path: str) -> str:
        return path if Path(path) == STDIN else os.path.relpath(directory / path, base)

    return replace(
        options,
        files=tuple(map(portable, options.files)),
        env_files=tuple(map(portable, options.env_files)),
    )


def format_flags(options: ContentOptions) -> Iterator[str]:
    for file in options.files:
        yield f"-f {shlex.quote(file)}"
    for file in options.env_files:
        yield f"--env-file {shlex.quote(file)}"
    for profile in options.profiles:
        yield f"--profile {shlex.quote(profile)}"
    if options.build_all:
        yield "--build"
    if options.keeps_other_services:
        yield "--no-prune"


def _repeatable(
    files: tuple[str, ...], directory: Path, exists: Callable[[Path], bool]
) -> tuple[str, ...]:
    """Return the `files` before standard input; none in place of the one that is read anyway."""
    named = tuple(itertools.takewhile(lambda file: Path(file) != STDIN, files))
    usual = (base / name for base in (directory, *directory.parents) for name in USUAL_NAMES)
    default = next(filter(exists, usual), None)
    return () if default is not None and named == (default.name,) else named


def if_inside(paths: tuple[str, ...]) -> tuple[str, ...]:
    is_outside = any(os.path.isabs(path) or ".." in Path(path).parts for path in paths)
    return () if is_outside else paths


def find_base(files: Sequence[str], directory: Path, exists: Callable[[Path], bool]) -> Path:
    """Return the nearest directory in or above `directory` that has all `files`."""
    for base in (directory, *directory.parents):
        if all(exists(base / file) for file in files):
            return base
    flags = " ".join(format_flags(ContentOptions(files=tuple(files))))
    raise Invalid(
        f"the stack was deployed with {flags}, which this checkout cannot repeat; name its "
        "compose files with -f"
    )
