"""Parses the built-in build arguments, such as SOURCE_DATE_EPOCH. Does no I/O.

They change how an image is built, and work without an ARG instruction.
"""

import datetime as dt
from collections.abc import Mapping

import msgspec

from common.docker import value_syntax
from common.errors import Invalid
from worker.dockerfile.parser import check_syntax_directive

_FOR_BUILDKIT = "BUILDKIT_"
_EPOCH = "SOURCE_DATE_EPOCH"


class BuiltInArgs(msgspec.Struct, frozen=True, kw_only=True):
    """The values of built-in build arguments.

    `created`: a fixed time for the image and its history, instead of the present time.
    `keep_git`: keep the directory .git if the build context is a git repository.
    `cache_namespace`: only builds with the same value share the directories of
    `--mount=type=cache`. `hostname`: host name of RUN commands.
    """

    created: dt.datetime | None = None
    keep_git: bool = False
    cache_namespace: str = ""
    hostname: str = ""


def is_built_in_arg(name: str) -> bool:
    """Whether `name` is a built-in argument, which needs no ARG."""
    return name.startswith(_FOR_BUILDKIT) or name == _EPOCH


def parse_built_in_args(arguments: Mapping[str, str | None]) -> BuiltInArgs:
    """Return the values of the built-in arguments in `arguments`. Raises Invalid."""
    given = {name: value or "" for name, value in arguments.items() if is_built_in_arg(name)}
    if syntax := given.get("BUILDKIT_SYNTAX"):
        try:
            check_syntax_directive(syntax)
        except ValueError as error:
            raise Invalid(f"BUILDKIT_SYNTAX: {error}") from error
    return BuiltInArgs(
        created=_time(given.get(_EPOCH, "")),
        keep_git=bool(value_syntax.parse_bool(given.get("BUILDKIT_CONTEXT_KEEP_GIT_DIR", ""))),
        cache_namespace=given.get("BUILDKIT_CACHE_MOUNT_NS", ""),
        hostname=given.get("BUILDKIT_SANDBOX_HOSTNAME", ""),
    )


def _time(text: str) -> dt.datetime | None:
    """Return the time that `text` gives in seconds since 1970; None for "". Raises Invalid."""
    if not text:
        return None
    try:
        return dt.datetime.fromtimestamp(int(text), dt.UTC)
    except (ValueError, OverflowError, OSError):
        raise Invalid(
            f"{_EPOCH} = {text[:80]!r} is not valid: give seconds since 1970, such as the "
            "output of `date +%s`"
        ) from None
