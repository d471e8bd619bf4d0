"""Turns --network and --publish of `run` and `create` into the API's form."""

import csv
import re
from typing import Any

import click

from cli.flags import flag_types


def build_endpoint_configs(
    flags: dict[str, Any], networks: dict[str, dict[str, Any]]
) -> dict[str, Any]:
    """Return a container's settings on its `networks`, or {} for one network without settings."""
    aliases = flags.get("network_alias", ())
    named = {"ip", "ip6", "mac_address"} & flags.keys()
    if len(networks) == 1 and not (aliases or named or any(networks.values())):
        return {}
    fixed = [name for name in networks if name in ("host", "none") or name.startswith("container:")]
    if fixed and (aliases or named - {"mac_address"}):
        raise click.UsageError(
            "network-scoped aliases and addresses are only supported for user-defined networks, "
            f"not for --network {fixed[0]}"
        )
    first = build_endpoint_config((flags.get("ip"), flags.get("ip6")), aliases, ())
    if "mac_address" in flags:
        first["MacAddress"] = flags["mac_address"]
    found = {name: build_endpoint_config((None, None), aliases, ()) for name in networks}
    found[next(iter(networks))] = first
    return {
        name: point | networks[name] | {"Aliases": [*aliases, *networks[name].get("Aliases", ())]}
        for name, point in found.items()
    }


def parse_network(text: str) -> tuple[str, dict[str, Any]]:
    """Return the network's name and the settings in a value of --network.

    The value is NAME, or name=NAME with any of alias=…, ip=…, ip6=…, mac-address=…, driver-opt=…
    and gw-priority=…, separated by commas. Raises click.BadParameter.
    """
    if "=" not in text:
        return text, {}
    given: dict[str, list[str]] = {}
    for part in next(csv.reader([text])):
        key, _, value = part.partition("=")
        given.setdefault(key.strip().lower(), []).append(value)
    known = {"name", "alias", "ip", "ip6", "mac-address", "driver-opt", "gw-priority"}
    priority = given.get("gw-priority", ["0"])[-1]
    if not given.get("name") or given.keys() - known or not re.fullmatch(r"-?\d{1,9}", priority):
        keys = ", ".join(sorted(known - {"name"}))
        raise click.BadParameter(
            f"{text!r}: write name=NAME, and after commas any of {keys}", param_hint="--network"
        )
    addresses = (given.get("ip", [None])[-1], given.get("ip6", [None])[-1])
    point = build_endpoint_config(addresses, tuple(given.get("alias", ())), (), int(priority))
    if "mac-address" in given:
        point["MacAddress"] = given["mac-address"][-1]
    if "driver-opt" in given:
        point["DriverOpts"] = flag_types.parse_key_values(tuple(given["driver-opt"]), "--network")
    return given["name"][-1], {name: value for name, value in point.items() if value}


def parse_port_bindings(texts: tuple[str, ...]) -> dict[str, list[dict[str, str]]]:
    """Return [[ADDR:]PORT:]PORT[/PROTOCOL] as port bindings. Raises click.BadParameter.

    Each PORT can be a range. Two ranges must have the same length, because their ports are bound
    one by one. A single container port can be bound to any free port of a range.
    """
    bindings: dict[str, list[dict[str, str]]] = {}
    for text in texts:
        match = _PUBLISHED.fullmatch(text)
        if match is None:
            raise click.BadParameter(
                f"{text!r}: write [[ADDR:]PORT:]PORT[/PROTOCOL]", param_hint="--publish"
            )
        inner, outer = _range(match["inner"]), _range(match["outer"] or "")
        if len(inner) == 1 and len(outer) > 1:
            outside = [match["outer"]]
        elif not outer or len(outer) == len(inner):
            outside = [str(port) for port in outer] or [""] * len(inner)
        else:
            raise click.BadParameter(
                f"{text!r}: both port ranges must have the same length", param_hint="--publish"
            )
        for port, place in zip(inner, outside, strict=True):
            address = (match["address"] or "").strip("[]")
            key = f"{port}/{match['protocol'] or 'tcp'}"
            bindings.setdefault(key, []).append({"HostIp": address, "HostPort": place})
    return bindings


_PUBLISHED = re.compile(
    r"(?:(?:(?P<address>.*):)?(?P<outer>\d{0,5}(?:-\d{1,5})?):)?"
    r"(?P<inner>\d{1,5}(?:-\d{1,5})?)(?:/(?P<protocol>\w+))?"
)


def _range(text: str) -> range:
    """Return the ports of a text such as 8100-8102 or 8100. The text may be empty.

    Raises click.BadParameter.
    """
    first, _, last = text.partition("-")
    if last and int(last) < int(first):
        raise click.BadParameter(f"{text}: the range ends before it begins", param_hint="--publish")
    return range(int(first), int(last or first) + 1) if first else range(0)


def build_endpoint_config(
    addresses: tuple[str | None, str | None],
    aliases: tuple[str, ...],
    links: tuple[str, ...],
    priority: int = 0,
) -> dict[str, Any]:
    """Return an EndpointConfig. `addresses` are the IPv4 and the IPv6 address, or None."""
    found: dict[str, Any] = {"Aliases": list(aliases), "Links": list(links), "GwPriority": priority}
    named = zip(("IPv4Address", "IPv6Address"), addresses, strict=True)
    if requested := {field: address for field, address in named if address}:
        found["IPAMConfig"] = requested
    return found
