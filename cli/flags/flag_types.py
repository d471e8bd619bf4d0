"""Parses the values of flags: durations, sizes, ports, mounts, NAME=VALUE pairs.

Each function that parses a value raises click.BadParameter if the value is wrong.
"""

import csv
import json
import os
import re
from collections.abc import Callable, Mapping
from typing import Any, TypeVar

import click

from cli.flags import bounded_read
from common import generic_resources
from common.docker import value_syntax
from common.errors import Invalid
from common.whole_numbers import is_whole_number

T = TypeVar("T")
_LIMIT = re.compile(r"-1|[0-9]{1,20}")

_FILE_MAX = 4 << 20  # maximum length of a file with variables or labels


def _read(
    read: Callable[[str], T],
    text: str,
    param: click.Parameter | None = None,
    ctx: click.Context | None = None,
    hint: str | None = None,
) -> T:
    """Parse `text` with `read`. If `read` raises Invalid, raise click.BadParameter instead."""
    try:
        return read(text)
    except Invalid as error:
        raise click.BadParameter(str(error), ctx, param, hint) from error


class OptionalChoice(click.Choice[str]):
    """One of several words, or an empty text, which removes the setting.

    The help omits the empty text.
    """

    def __init__(self, words: list[str]) -> None:
        super().__init__([*words, ""])

    def get_metavar(self, param: click.Parameter, ctx: click.Context) -> str | None:
        return f"[{'|'.join(filter(None, self.choices))}]"


class Duration(click.ParamType[int]):
    """A duration such as 10s, 1m30s or 500ms. The value is in nanoseconds."""

    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        return (
            value
            if isinstance(value, int)
            else _read(value_syntax.parse_duration, value, param, ctx)
        )


class DurationText(click.ParamType[str]):
    """A duration such as 10s. The value is the text that the user wrote."""

    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        Duration().convert(value, param, ctx)
        return str(value)


class Size(click.ParamType[int]):
    """A size such as 64m or 1g. The value is in bytes."""

    name = "bytes"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        return (
            value if isinstance(value, int) else _read(value_syntax.parse_size, value, param, ctx)
        )


class SwapSize(Size):
    """A size, or -1 for no limit."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        return -1 if value == "-1" else super().convert(value, param, ctx)


class Cpus(click.ParamType[int]):
    """A number of CPUs such as 0.5. The value is in billionths of a CPU."""

    name = "cpus"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> int:
        return _read(value_syntax.parse_nano_cpus, value, param, ctx)


DURATION, SIZE, SWAP, CPUS = Duration(), Size(), SwapSize(), Cpus()
ON_OFF = OptionalChoice(["on", "off"])


def split_command(flag: str, text: str) -> list[str]:
    """Split a command line into words. Quotes work as in a shell."""
    return _read(value_syntax.split_command, text, hint=flag)


def parse_key_values(values: tuple[str, ...], flag: str) -> dict[str, str]:
    """Return NAME=VALUE flags as a dict. NAME alone gets an empty value."""
    result = {}
    for value in values:
        name, _, text = value.partition("=")
        if not name:
            raise click.BadParameter(f"{value!r} has no name; write NAME=VALUE", param_hint=flag)
        result[name] = text
    return result


def parse_environment(
    values: tuple[str, ...], files: tuple[str, ...], present: dict[str, str]
) -> list[str]:
    """Return the variables of --env and --env-file.

    NAME alone gets its value from `present`, the environment of this command. If NAME is not set
    there, --env removes the variable of the image, and --env-file ignores the line.
    """
    lines = read_key_value_files(files, "--env-file")
    lines = [line for line in lines if "=" in line or line in present]
    return [
        f"{line}={present[line]}" if "=" not in line and line in present else line
        for line in (*lines, *values)
    ]


def read_key_value_files(files: tuple[str, ...], flag: str) -> list[str]:
    """Return the NAME=VALUE lines of `files`, without comments and empty lines."""
    lines: list[str] = []
    for file in files:
        try:
            with open(file, encoding="utf-8-sig") as opened:
                text = opened.read(_FILE_MAX + 1)
        except OSError as error:
            raise click.BadParameter(f"{file}: {error.strerror}", param_hint=flag) from error
        except UnicodeDecodeError as error:
            raise click.BadParameter(
                f"{file} is not text; write NAME=VALUE, one a line", param_hint=flag
            ) from error
        if len(text) > _FILE_MAX:
            why = f"{file} is too large; a file may have {_FILE_MAX >> 20} MiB"
            raise click.BadParameter(why, param_hint=flag)
        # Not splitlines(): values may contain other line separators.
        for number, line in enumerate(map(str.lstrip, text.split("\n")), 1):
            if not line or line.startswith("#"):
                continue
            if not re.fullmatch(r"[^ \t]+", line.partition("=")[0]):
                # The line itself may contain a password.
                why = "write NAME=VALUE, without `export` and without spaces before the ="
                raise click.BadParameter(f"{file}, line {number}: {why}", param_hint=flag)
            lines.append(line)
    return lines


def parse_publish(value: str) -> list[dict[str, Any]]:
    """Parse the value of -p: [PUBLISHED:]TARGET[/PROTOCOL], or published=…,target=….

    In the first form, both ports can be ranges. The second form also accepts protocol=…, mode=host
    and host_ip=ADDRESS.
    """
    if "=" in value:
        return [_long_port(value)]
    return _read(value_syntax.parse_published_ports, value, hint="--publish")


def _long_port(value: str) -> dict[str, Any]:
    result = value_syntax.ingress_port_config(0, 0, "tcp")
    for part in value.split(","):
        name, _, text = part.partition("=")
        match name:
            case "published" | "target":
                result["PublishedPort" if name == "published" else "TargetPort"] = _number(
                    text, value
                )
            case "protocol":
                result["Protocol"] = text.lower()
            case "mode":
                result["PublishMode"] = text
            case "host_ip":
                result["HostIp"] = text
            case _:
                known = "published, target, protocol, mode, host_ip"
                raise _bad_port(value, f"{name!r} is not known: {known}")
    if not result["TargetPort"]:
        raise _bad_port(value, "target is missing")
    return result


def _number(text: str, whole: str) -> int:
    return _read(lambda part: value_syntax.parse_port_number(part, whole), text, hint="--publish")


def _bad_port(value: str, why: str) -> click.BadParameter:
    return click.BadParameter(
        str(value_syntax.invalid_port_error(value, why)), param_hint="--publish"
    )


def make_source_absolute(text: str) -> str:
    """Return `text`, which is SOURCE[:REST].

    If SOURCE begins with a dot, it becomes an absolute path.
    """
    source, colon, rest = text.partition(":")
    return f"{os.path.abspath(source)}{colon}{rest}" if source.startswith(".") else text


def parse_mount(value: str) -> dict[str, Any]:
    """Parse --mount type=volume|bind|tmpfs|image|cluster,source=…,target=…[,readonly].

    Some types of mounts also accept options such as volume-…, bind-…, tmpfs-… or image-subpath=….
    """
    result: dict[str, Any] = {"Type": "volume"}
    try:
        # A quoted part such as "volume-opt=o=uid=1000,gid=50" may contain commas.
        parts = next(csv.reader([value]))
    except csv.Error as error:
        raise _bad_mount(value, str(error)) from error
    for part in parts:
        name, equals, text = part.partition("=")
        _mount_option(result, name.strip().lower(), text, bool(equals), value)
    if not result.get("Target"):
        raise _bad_mount(value, "target is missing")
    if result["Type"] == "bind" and not result.get("Source"):
        raise _bad_mount(value, "a bind mount needs a source")
    if result["Type"] == "volume" and result.get("Source") == "":
        click.echo(
            f"Warning: mount {value!r} has an empty source, so it gets an anonymous volume; "
            "name a volume, or leave the source out",
            err=True,
        )
    return result


def _mount_option(result: dict[str, Any], name: str, text: str, given: bool, whole: str) -> None:
    yes = not given or text.lower() in ("1", "t", "true")
    is_boolean = yes or text.lower() in ("0", "f", "false")
    if name in ("readonly", "ro", "bind-nonrecursive", "volume-nocopy") and not is_boolean:
        raise _bad_mount(whole, f"{name} {text!r} is not true or false")
    match name:
        case "type":
            if text not in ("volume", "bind", "tmpfs", "image", "cluster"):
                why = f"type {text!r} is not volume, bind, tmpfs, image or cluster"
                raise _bad_mount(whole, why)
            result["Type"] = text
        case "source" | "src":
            result["Source"] = make_source_absolute(text)
        case "target" | "dst" | "destination":
            result["Target"] = text
        case "readonly" | "ro":
            result["ReadOnly"] = yes
        case "bind-propagation":
            result.setdefault("BindOptions", {})["Propagation"] = text
        case "bind-nonrecursive":
            result.setdefault("BindOptions", {})["NonRecursive"] = yes
        case "bind-recursive":
            if text not in ("enabled", "disabled"):
                raise _bad_mount(whole, f"bind-recursive {text!r} is not enabled or disabled")
            result.setdefault("BindOptions", {})["NonRecursive"] = text == "disabled"
        case "consistency":
            result["Consistency"] = text
        case "volume-nocopy":
            result.setdefault("VolumeOptions", {})["NoCopy"] = yes
        case "volume-label":
            labels = result.setdefault("VolumeOptions", {}).setdefault("Labels", {})
            label, _, content = text.partition("=")
            labels[label] = content
        case "volume-driver":
            _driver(result)["Name"] = text
        case "volume-opt":
            option, _, content = text.partition("=")
            _driver(result).setdefault("Options", {})[option] = content
        case "volume-subpath":
            result.setdefault("VolumeOptions", {})["Subpath"] = text
        case "image-subpath":
            result.setdefault("ImageOptions", {})["Subpath"] = text
        case "tmpfs-size":
            try:
                size = SIZE.convert(text, None, None)
            except click.BadParameter as error:
                raise _bad_mount(whole, f"tmpfs-size: {error.message}") from error
            result.setdefault("TmpfsOptions", {})["SizeBytes"] = size
        case "tmpfs-mode":
            if not re.fullmatch(r"[0-7]{1,5}", text):
                raise _bad_mount(whole, f"tmpfs-mode {text!r} is not octal, as 1777 is")
            result.setdefault("TmpfsOptions", {})["Mode"] = int(text, 8)
        case _:
            raise _bad_mount(whole, f"option {name!r} is not known")


def _driver(result: dict[str, Any]) -> dict[str, Any]:
    config: dict[str, Any] = result.setdefault("VolumeOptions", {}).setdefault("DriverConfig", {})
    return config


def _bad_mount(value: str, why: str) -> click.BadParameter:
    return click.BadParameter(
        f"{value!r}: {why}; write type=volume,source=NAME,target=PATH", param_hint="--mount"
    )


def parse_network(value: str) -> dict[str, Any]:
    """Parse --network NAME, or name=NAME,alias=ALIAS."""
    if "=" not in value:
        return {"Target": value}
    result: dict[str, Any] = {}
    for part in value.split(","):
        name, _, text = part.partition("=")
        match name:
            case "name":
                result["Target"] = text
            case "alias":
                result.setdefault("Aliases", []).append(text)
            case _:
                raise click.BadParameter(
                    f"{value!r}: {name!r} is not known; write name=NAME,alias=ALIAS",
                    param_hint="--network",
                )
    if not result.get("Target"):
        raise click.BadParameter(
            f"{value!r} has no name; write name=NAME,alias=ALIAS", param_hint="--network"
        )
    return result


def parse_platform(text: str | None) -> str | None:
    """Return OS/ARCH[/VARIANT] as JSON for the API, or None if no platform is given."""
    if not text:
        return None
    system, _, rest = text.partition("/")
    kind, _, variant = rest.partition("/")
    if not system or not kind:
        raise click.BadParameter(
            f"{text!r}: write OS/ARCH, as linux/amd64", param_hint="--platform"
        )
    found = {"os": system, "architecture": kind, "variant": variant}
    return json.dumps({name: value for name, value in found.items() if value})


def parse_filters(values: tuple[str, ...]) -> dict[str, list[str]] | None:
    """Return the values of --filter NAME=VALUE by name, or None without filters."""
    result: dict[str, list[str]] = {}
    for value in values:
        name, equals, text = value.partition("=")
        if not equals:
            raise click.BadParameter(f"{value!r}: write NAME=VALUE", param_hint="--filter")
        result.setdefault(name, []).append(text)
    return result or None


def parse_generic_resource(text: str) -> dict[str, Any]:
    """Return KIND=NUMBER, such as gpu=2, in the API's form. Raises click.BadParameter."""
    kind, _, count = text.partition("=")
    if not kind or not count.isdecimal():
        raise click.BadParameter(f"{text!r}: write KIND=NUMBER", param_hint="--generic-resource")
    return generic_resources.discrete_resource(kind, int(count))


def parse_gpus(text: str) -> dict[str, Any]:
    """Return the device request for the value of --gpus: all, a number, or device=NAME[,NAME].

    Raises click.BadParameter for any other text.
    """
    found: dict[str, Any] = {"Capabilities": [["gpu"]]}
    text = text.strip('"')  # docker needs these quotes around a list of devices
    if text.startswith("device="):
        return found | {"DeviceIDs": text.removeprefix("device=").split(",")}
    if text != "all" and not is_whole_number(text):
        raise click.BadParameter(f"{text!r}: write all, 2 or device=NAME", param_hint="--gpus")
    return found | {"Count": -1 if text == "all" else int(text)}


def parse_ulimit(text: str) -> dict[str, Any]:
    """Return the ulimit NAME=SOFT[:HARD] in the API's form. Raises click.BadParameter."""
    name, _, limits = text.partition("=")
    soft, colon, hard = limits.partition(":")
    hard = hard if colon else soft
    if not name or not all(_LIMIT.fullmatch(limit) for limit in (soft, hard)):
        raise click.BadParameter(
            f"{text!r}: write NAME=SOFT[:HARD], as nofile=1024:2048, -1 for no limit",
            param_hint="--ulimit",
        )
    return {"Name": name, "Soft": int(soft), "Hard": int(hard)}


def parse_device_limit(
    text: str, flag: str, field: str, kind: click.ParamType[int]
) -> dict[str, Any]:
    """Return PATH:VALUE, a limit for one disk, in the API's form. Raises click.BadParameter."""
    path, _, value = text.rpartition(":")
    if not path:
        raise click.BadParameter(f"{text!r}: write PATH:VALUE, as /dev/sda:10", param_hint=flag)
    try:
        return {"Path": path, field: kind.convert(value, None, None)}
    except click.BadParameter as error:
        raise click.BadParameter(error.message, param_hint=flag) from error


def parse_security_opt(text: str) -> str:
    """Return a --security-opt for the API.

    The path of a seccomp profile is replaced by the text of the profile.
    """
    name, _, file = text.partition("=")
    if name != "seccomp" or file in ("", "unconfined", "builtin"):
        return text
    try:
        return f"seccomp={bounded_read.read_text(file)}"
    except (OSError, UnicodeDecodeError) as error:
        why = getattr(error, "strerror", None) or "is not text"
        raise click.BadParameter(f"{file}: {why}", param_hint="--security-opt") from error


def is_healthcheck_disabled(flags: Mapping[str, Any]) -> bool:
    """Whether --no-healthcheck is given.

    Raises UsageError if it is given together with flags that define a health check.
    """
    wanted = bool(flags.get("no_healthcheck"))
    if wanted and any(name.startswith("health_") for name in flags):
        raise click.UsageError("--no-healthcheck and --health-… cannot be combined; give one")
    return wanted


def parse_restart_policy(text: str) -> dict[str, Any]:
    """Parse no, always, unless-stopped or on-failure[:MAX]. Raises click.BadParameter."""
    return _read(value_syntax.parse_restart_policy, text, hint="--restart")


def read_pem(file: str, flag: str) -> str:
    """Return the text of a PEM file. Raises click.BadParameter."""
    try:
        return bounded_read.read_text(file, "ascii")
    except (OSError, UnicodeDecodeError) as error:
        why = getattr(error, "strerror", None) or "is not a PEM file"
        raise click.BadParameter(f"{file}: {why}", param_hint=flag) from error
