"""Parses and checks the options of `RUN --mount`, as BuildKit does. Does no I/O."""

import posixpath
import re
from collections.abc import Callable, Mapping

import msgspec

from common.docker import value_syntax
from common.errors import Invalid

_ALIASES = {
    "dst": "target",
    "destination": "target",
    "src": "source",
    "ro": "readonly",
    "rw": "readwrite",
}
_OPTIONS = {
    "bind": {"target", "source", "from", "readonly", "readwrite"},
    "cache": {
        "target", "source", "from", "id", "sharing", "mode", "uid", "gid", "readonly", "readwrite",
    },
    "tmpfs": {"target", "size", "readonly", "readwrite"},
    "secret": {"target", "id", "source", "readonly", "required", "mode", "uid", "gid", "env"},
    "ssh": {"target", "id", "required", "mode", "uid", "gid"},
}  # fmt: skip
_ALONE = {"readonly", "readwrite", "required"}  # options that can be given without a value
_SHARING = ("shared", "private", "locked")


class Mount(msgspec.Struct, frozen=True, tag=True):
    """One `--mount` of a RUN: its type, and its options by their long names."""

    kind: str
    options: dict[str, str]

    @property
    def is_read_only(self) -> bool:
        """Whether the RUN cannot write to the mount.

        Only for mounts that `resolve_mount_options` returned.
        """
        return self.options["readonly"] == "true"


def parse_mount(text: str) -> Mount:
    """Parse the value of one `--mount`. Raises ValueError.

    Variables are kept; `resolve_mount_options` replaces them by their values.
    """
    options = {}
    for item in text.split(","):
        name, equals, value = item.strip().partition("=")
        name = _ALIASES.get(name.lower(), name.lower())
        if not equals and name not in _ALONE:
            raise ValueError(f"invalid field '{item}' must be a key=value pair")
        options[name] = value if equals else "true"
    kind = options.pop("type", "bind").lower()
    if kind not in _OPTIONS:
        raise ValueError(f"unsupported mount type {kind!r}: use {', '.join(_OPTIONS)}")
    if unknown := sorted(set(options) - _OPTIONS[kind]):
        raise ValueError(f"unexpected key {unknown[0]!r} for mount type {kind!r}")
    if kind == "secret":
        options = _secret(options)
    if kind == "cache" and "source" in options and "from" not in options:
        raise ValueError("invalid mount of type 'cache': source needs the option from, too")
    found = Mount(kind, options)
    resolve_mount_options(found, lambda value: "" if "$" in value else value, _anywhere)
    return found


def _anywhere(path: str) -> str:
    """Return `path` as an absolute path below a made-up directory.

    The result is only used to check the path, because the real working directory is not known yet.
    """
    return posixpath.normpath(posixpath.join("/somewhere", path))


def _secret(options: dict[str, str]) -> dict[str, str]:
    """Return the options of a secret mount, with defaults for `id` and `target`. Raises ValueError.

    With the option `env`, there is no default target, because the secret is passed as a variable.
    """
    if options.get("id") and options.get("source"):
        raise ValueError("invalid mount of type 'secret': give id or source, not both")
    id = options.get("id") or options.get("source") or posixpath.basename(options.get("target", ""))
    if not id:
        raise ValueError("invalid mount of type 'secret': id or target is required")
    file = {} if "env" in options else {"target": f"/run/secrets/{posixpath.basename(id)}"}
    return {"id": id, **file, **options}


def resolve_mount_options(
    mount: Mount, fill: Callable[[str], str], directory: Callable[[str], str]
) -> Mount:
    """Return `mount` with the final values of its options, and with defaults for missing options.

    `fill` replaces the variables in a text by their values. `directory` makes a path absolute.
    Raises ValueError.
    """
    given = {name: fill(text) for name, text in mount.options.items()}
    found = dict(given)
    for name in _ALONE & set(given):
        if (value := value_syntax.parse_bool(given[name] or "false")) is None:
            raise ValueError(f"invalid value for {name}: {given[name]!r}: use true or false")
        found[name] = str(value).lower()
    for name, base in (("mode", 8), ("uid", 10), ("gid", 10)):
        _check_number(given, name, base)
    if "size" in given:
        found["size"] = _size(given["size"])
    if given.get("sharing", "").lower() not in ("", *_SHARING):
        raise ValueError(
            f"unsupported sharing value {given['sharing']!r}: use {', '.join(_SHARING)}"
        )
    found["sharing"] = given.get("sharing", "").lower() or "shared"
    if mount.kind not in ("secret", "ssh") or "target" in given:
        found["target"] = directory(given.get("target", ""))
        if found["target"] == "/":
            raise ValueError("invalid mount target '/': name a directory under it")
    if mount.kind == "cache":
        found["id"] = given.get("id") or posixpath.normpath(given.get("target", ""))
    read_only = found.get("readonly", "true" if mount.kind == "bind" else "false")
    if "readwrite" in found:
        read_only = "false" if found["readwrite"] == "true" else "true"
    found["readonly"] = read_only
    return Mount(mount.kind, found)


def _check_number(given: Mapping[str, str], name: str, base: int) -> None:
    text = given.get(name, "")
    if text and not (re.fullmatch(r"[0-9]+", text) and _below_2_32(text, base)):
        what = "octal digits" if base == 8 else "a number"
        raise ValueError(f"invalid value {text!r} for {name}: use {what}")


def _below_2_32(text: str, base: int) -> bool:
    try:
        return int(text[:20], base) < 1 << 32
    except ValueError:
        return False


def _size(text: str) -> str:
    """Return a size such as `10MB` in bytes; "" for "". Raises ValueError."""
    try:
        return str(value_syntax.parse_size(text)) if text else ""
    except Invalid as error:
        raise ValueError(f"invalid value for size: {error}") from error
