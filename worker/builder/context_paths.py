"""Says which paths of a build context the instructions read. Does no I/O."""

import fnmatch
import itertools
import posixpath
import re
from collections.abc import Callable, Iterable, Iterator

from worker.builder.build_request import normalize_context_name
from worker.builder.http_source import is_url
from worker.dockerfile.instructions import Copy, Run

# A function that returns the paths that a whole build reads in one context.
Used = Callable[[], Iterable[str]]
_WILD = re.compile(r"(?<!\\)[*?\[]")
_EXPANDED = re.compile(r"[$'\"\\`]")


def clean_path(path: str) -> str:
    """Return `path` relative to the root. As in Docker, `../` at the beginning has no effect."""
    return posixpath.normpath(f"/{path}").strip("/")


def is_glob(path: str) -> bool:
    return _WILD.search(path) is not None


def glob_base_directory(pattern: str) -> str:
    """Return the directory in which all matches of a clean pattern are; "" for the root."""
    parts = itertools.takewhile(lambda part: not is_glob(part), pattern.split("/")[:-1])
    return "/".join(parts).replace("\\", "")


def paths_needed_by_copy(do: Copy) -> list[str]:
    """Return the paths that the client has to send for a COPY or ADD.

    With --parents, `**` matches any number of directory levels. Clients do not know this, and take
    it for one level. So they are asked for the whole directory above the `**`.
    """
    return [
        _above(text.partition("**")[0]) if do.parents and "**" in text else text
        for text in do.sources
        if not (do.add and is_url(text))
    ]


def used_context_paths(instructions: Iterable[object], context: str) -> Iterator[str]:
    """Yield the paths that `instructions` read in the build context with this name; "": the main.

    The values of variables are not known yet, so the directory above a variable stands for it.
    """
    for do in instructions:
        paths = []
        if isinstance(do, Copy) and normalize_context_name(do.stage) == context:
            paths = paths_needed_by_copy(do)
        elif isinstance(do, Run):
            binds = [one.options for one in do.mounts if one.kind == "bind"]
            paths = [
                o.get("source", ".")
                for o in binds
                if normalize_context_name(o.get("from", "")) == context
            ]
        for path in paths:
            known, *rest = _EXPANDED.split(path, maxsplit=1)
            yield _above(known) if rest else path


def overlaps_other_paths(pattern: str, used: Iterable[str]) -> bool:
    """Whether another of the paths `used` is in or above the directory of `pattern`."""
    names = glob_base_directory(pattern).split("/")
    return any(
        all(map(fnmatch.fnmatchcase, names, filter(None, path.split("/"))))
        for path in map(clean_path, used)
        if path != pattern
    )


def _above(beginning: str) -> str:
    return beginning.rpartition("/")[0] or "."
