"""Reads the published ports of a service in a compose file, in the short and the long syntax."""

import ipaddress
from typing import Any

from common.compose.error_collector import ComposeProblems, Keys
from common.compose.section_reader import Section
from common.compose.yaml_document import InterpolatedString
from common.docker import value_syntax
from common.errors import Invalid
from common.model import extension_labels

Port = dict[str, Any]  # a port in the form of Docker's API
Identity = tuple[str, int, int, str]  # address, published port, target port, protocol
# More ports do not fit into a spec in any form. Managers check the exact size of the spec.
PORTS_MAX = 11_000


def parse_ports(section: Section) -> list[Port]:
    """Return the ports that a service publishes.

    A later port replaces an earlier one with the same address, port numbers and protocol.
    """
    found: dict[Identity, Port] = {}
    for item, keys in section.list_items("ports"):
        for port in _read(item, keys, section.problems):
            if port["Protocol"] == "sctp":
                section.problems.add(keys, "protocol sctp is not supported: use tcp or udp")
            found[_identity(port)] = port
        if len(found) > PORTS_MAX:
            why = "a service can publish about 7,500 ports, and a range counts in full"
            section.problems.add(keys, f"{why}; use a smaller range, or network_mode: host")
            return []
    return _at_addresses(section, list(found.values()))


def _at_addresses(section: Section, found: list[Port]) -> list[Port]:
    """Return `found` without IPv6 twins of IPv4 ports, and add notes about single addresses."""
    on_ipv4 = {_identity(port)[1:] for port in found if ":" not in port.get("HostIp", "")}
    kept = []
    for port in found:
        address = port.get("HostIp", "")
        if ":" in address and _identity(port)[1:] in on_ipv4:
            section.add_note("ports", f"{address} is left out: a single address has to be of IPv4")
            continue
        kept.append(port)
        if address.startswith("127."):
            why = "is that of the task's node, where an update first stops the old task"
            is_routed = extension_labels.ROUTE in section.section("deploy").get_mapping("labels")
            if is_routed:
                section.add_note("ports", f"{address} {why}; the route needs no published port")
            else:
                section.add_verbose_note("ports", f"{address} {why}")
        elif address and "placement" not in section.section("deploy"):
            line = "deploy: {placement: {constraints: [node.hostname == NAME]}}"
            section.add_note(
                "ports", f"the task has to run on the node with {address}; write {line}"
            )
    return kept


def merge_ports(old: list[Any], new: list[Any]) -> list[Any]:
    """Return the ports of `new`, and the ports of `old` that `new` does not replace."""
    taken = {_identity(port) for item in new for port in _read(item, (), ComposeProblems())}
    kept: list[Any] = []
    for item in old:
        own = _read(item, (), ComposeProblems())
        left = [port for port in own if _identity(port) not in taken]
        if len(left) == len(own):
            kept.append(item)
        else:
            # Keep the ports of the old range that were not replaced.
            kept += [_written(port) for port in left]
    return kept + new


def _read(item: Any, keys: Keys, problems: ComposeProblems) -> list[Port]:
    if isinstance(item, dict):
        return [_long_port(Section(item, keys, problems))]
    if (
        isinstance(item, InterpolatedString)
        and item.unset
        and "" in item.partition("/")[0].split(":")
    ):
        name = item.unset[0]
        why = f"{str(item)!r} lacks a port, as {name} is not set: set it, or write a default"
        problems.add(keys, f"{why}, ${{{name}:-8080}}")
        return []
    try:
        return _short_ports(str(item))
    except Invalid as error:
        problems.add(keys, str(error))
        return []


def _short_ports(text: str) -> list[Port]:
    """Read [[ADDRESS:]PUBLISHED:]TARGET[/PROTOCOL]. Raises Invalid."""
    address, *numbers = text.rsplit(":", 2)
    if len(numbers) < 2 or value_syntax.is_wildcard_address(address):
        return value_syntax.parse_published_ports(text)
    try:
        ipaddress.ip_address(address.strip("[]"))
    except ValueError:
        raise value_syntax.invalid_port_error(text, f"{address!r} is not an IP address") from None
    return [
        port | _listen_at(address) for port in value_syntax.parse_published_ports(":".join(numbers))
    ]


def _listen_at(address: str) -> Port:
    """The routing mesh listens on all addresses, so a single one implies the mode host."""
    if value_syntax.is_wildcard_address(address):
        return {}
    return {"PublishMode": "host", "HostIp": address.strip("[]")}


def _long_port(section: Section) -> Port:
    address = section.get_strict_string("host_ip")
    found = {
        "Name": section.get_string("name"),
        "TargetPort": section.get_int("target"),
        "PublishedPort": section.get_int("published"),
        "Protocol": section.get_lenient_choice("protocol", ("tcp", "udp", "sctp")) or "tcp",
        "PublishMode": section.get_lenient_choice("mode", ("ingress", "host")) or "ingress",
        **_listen_at(address),
    }
    section.get_raw("app_protocol")  # known, but not used: it only describes the port for people
    if found["TargetPort"] is None:
        section.add_error("target", "is missing")
    section.report_unknown_keys()
    return {name: value for name, value in found.items() if value not in (None, "")}


def _identity(port: Port) -> Identity:
    return (
        port.get("HostIp", ""),
        port.get("PublishedPort", 0),
        port.get("TargetPort", 0),
        port["Protocol"],
    )


def _written(port: Port) -> dict[str, str]:
    """Return one port of a range in the long syntax of compose files."""
    return {
        "target": str(port["TargetPort"]),
        "published": str(port["PublishedPort"]),
        "protocol": port["Protocol"],
    } | ({"host_ip": port["HostIp"]} if "HostIp" in port else {})
