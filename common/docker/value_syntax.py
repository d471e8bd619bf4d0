"""Reads durations, sizes, ports and other values in the form of Docker's flags and compose files.

Functions that read a value raise Invalid if it is wrong.
"""

import re
from typing import Any

from common.errors import Invalid
from common.whole_numbers import is_whole_number

# Both letters µ and μ are used for micro
_DURATION = re.compile(r"(\d+(?:\.\d*)?|\.\d+)(ns|us|µs|μs|ms|s|m|h|d|w)")
_LONGEST_DURATION = 100  # characters; the search begins again at each digit
_UNITS = {
    "ns": 1,
    "us": 1_000,
    "µs": 1_000,
    "μs": 1_000,
    "ms": 1_000_000,
    "s": 1_000_000_000,
    "m": 60_000_000_000,
    "h": 3_600_000_000_000,
    "d": 86_400_000_000_000,  # days and weeks, as in compose files
    "w": 604_800_000_000_000,
}
_SIZE = re.compile(r"(\d+(?:\.\d*)?|\.\d+)\s*([bkmgtp]?)(?:i?b)?", re.IGNORECASE | re.ASCII)
_BOOLEANS = {"1": True, "t": True, "true": True, "0": False, "f": False, "false": False}
_SPACES = " \t\r\n"


def parse_bool(text: str) -> bool | None:
    """Return the value of true, t, 1, false, f or 0, in any letter case; None for other text."""
    return _BOOLEANS.get(text.lower())


def parse_duration(text: str) -> int:
    """Return a duration such as 10s, 1m30s or 500ms in nanoseconds."""
    if text == "0":
        return 0
    if len(text) > _LONGEST_DURATION:
        raise Invalid(f"{text[:80]!r} is too long for a duration")
    parts = _DURATION.findall(text)
    if not parts or "".join(number + unit for number, unit in parts) != text:
        example = f"{text}s" if text.isdecimal() else "10s, 1m30s or 500ms"
        raise Invalid(f"{text!r} is not a duration; write {example}")
    return round(sum(float(number) * _UNITS[unit] for number, unit in parts))


def parse_size(text: str) -> int:
    """Return a size such as 512k, 64m or 1g in bytes."""
    found = _SIZE.fullmatch(text)
    if not found:
        raise Invalid(f"{text!r} is not a size; write 512k, 64m or 1g")
    power = "bkmgtp".index(found[2].lower() or "b")
    try:
        return int(float(found[1]) * 1024**power)
    except OverflowError:
        raise Invalid(f"{text[:80]!r} is too large for a size") from None


def parse_nano_cpus(text: str | float) -> int:
    """Return a number of CPUs, such as 0.5 or 2, in billionths of a CPU."""
    try:
        return round(float(text) * 1_000_000_000)
    except (ValueError, OverflowError) as error:  # OverflowError for "inf"
        raise Invalid(f"{text!r} is not a number of CPUs; write 0.5 or 2") from error


def split_command(text: str) -> list[str]:
    """Split a command line into words, as the `docker` command does.

    Quotes work as in a shell. After a backslash, except in single quotes, the next character is
    taken as it is. A word that begins with # starts a comment, which ends with the line.
    """
    found: list[str] = []
    place = 0
    while place < len(text):
        if text[place] in _SPACES:
            place += 1
        elif text[place] == "#":
            end = text.find("\n", place)
            place = len(text) if end < 0 else end
        else:
            word, place = _word(text, place)
            found.append(word)
    return found


def _word(text: str, place: int) -> tuple[str, int]:
    """Return the word that begins at `place`, and the position after it."""
    letters: list[str] = []
    quote = ""
    while place < len(text):
        letter = text[place]
        place += 1
        if letter == "\\" and quote != "'":
            if place == len(text):
                raise Invalid(f"{text!r}: nothing follows the last backslash; remove it")
            letters.append(text[place])
            place += 1
        elif quote:
            if letter == quote:
                quote = ""
            else:
                letters.append(letter)
        elif letter in "'\"":
            quote = letter
        elif letter in _SPACES:
            return "".join(letters), place
        else:
            letters.append(letter)
    if quote:
        raise Invalid(f"{text!r}: no closing quotation; quote it as in a shell")
    return "".join(letters), place


def parse_published_ports(text: str) -> list[dict[str, Any]]:
    """Return the published ports in `text`, in the form of a service's spec.

    `text` is [ADDRESS:][PUBLISHED:]TARGET[/PROTOCOL]. PUBLISHED and TARGET can be ranges of ports,
    such as 8000-8010. ADDRESS must be 0.0.0.0 or [::], because only ports in mode host can be
    published at a single address.
    """
    rest, _, protocol = text.partition("/")
    rest, _, inner = rest.rpartition(":")
    address, colon, outer = rest.rpartition(":")
    first, last = _range(inner, text)
    if colon and not is_wildcard_address(address):
        raise Invalid(_with_address(text, address, outer, inner, protocol))
    if not outer:
        return [ingress_port_config(0, target, protocol) for target in range(first, last + 1)]
    outer_first, outer_last = _range(outer, text)
    count = outer_last - outer_first + 1
    if last == first:
        return [ingress_port_config(outer_first + step, first, protocol) for step in range(count)]
    if last - first + 1 != count:
        raise invalid_port_error(text, "both ranges must have the same length")
    return [
        ingress_port_config(outer_first + step, first + step, protocol) for step in range(count)
    ]


def is_wildcard_address(address: str) -> bool:
    """Whether `address` means all addresses of a node, such as 0.0.0.0 or ""."""
    import ipaddress  # imported here, because each command imports this module

    try:
        return ipaddress.ip_address(address.strip("[]")).is_unspecified
    except ValueError:
        return not address


def _with_address(text: str, address: str, outer: str, inner: str, protocol: str) -> str:
    fields = {
        "target": inner,
        "published": outer,
        "protocol": protocol if protocol.lower() != "tcp" else "",
        "mode": "host",
        "host_ip": address.strip("[]"),
    }
    given = {name: value for name, value in fields.items() if value}
    flag = ",".join(f"{name}={value}" for name, value in given.items())
    line = ", ".join(
        f'{name}: "{value}"' if ":" in value else f"{name}: {value}"
        for name, value in given.items()
    )
    return (
        f"{text!r}: a service can only listen on one address of its nodes in mode host; "
        f"write {{{line}}} in a file, {flag} as a flag"
    )


def ingress_port_config(outer: int, target: int, protocol: str) -> dict[str, Any]:
    """Return a port that is published on all nodes, in the form of Docker's API."""
    return {
        "Protocol": protocol.lower() or "tcp",
        "TargetPort": target,
        "PublishedPort": outer,
        "PublishMode": "ingress",
    }


def _range(text: str, whole: str) -> tuple[int, int]:
    first, _, last = text.partition("-")
    low = parse_port_number(first, whole)
    high = parse_port_number(last, whole) if last else low
    if high < low:
        raise invalid_port_error(whole, "the range ends before it begins")
    return low, high


def parse_port_number(text: str, whole: str) -> int:
    """Return the port number in `text`. `whole` is the user's whole text, for the error message."""
    if not text.isdecimal() or len(text) > 9 or not 0 < int(text) < 65536:
        raise invalid_port_error(whole, f"{text!r} is not a port from 1 to 65535")
    return int(text)


def invalid_port_error(text: str, why: str) -> Invalid:
    """Return the error for a port that cannot be read."""
    return Invalid(f"{text!r}: {why}; write 8080:80 or 53:53/udp")


def parse_restart_policy(text: str) -> dict[str, Any]:
    """Return a restart policy in the form of Docker's API.

    `text` is no, always, unless-stopped or on-failure[:MAX].
    """
    name, colon, most = text.partition(":")
    if name not in ("no", "always", "unless-stopped", "on-failure") or (
        colon and not (name == "on-failure" and is_whole_number(most))
    ):
        raise Invalid(f"{text!r}: write no, always, unless-stopped or on-failure[:MAX]")
    return {"Name": name, "MaximumRetryCount": int(most or 0)}
