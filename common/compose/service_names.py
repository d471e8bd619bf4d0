"""Finds the names that the services of a compose file have in the cluster. Does no I/O."""

import re
from collections.abc import Mapping
from typing import Any

from common.compose.merging import Tree
from common.compose.section_reader import Section


def replace_dots_in_names(tree: Tree) -> Tree:
    """Return `tree` with - for each dot in a service's name. The old name becomes an alias."""
    services = tree.get("services")
    if not isinstance(services, dict):
        return tree
    new = {name: name.replace(".", "-") for name in services if "." in name}
    if not new or len({new.get(name, name) for name in services}) < len(services):
        return tree
    renamed = {new.get(name, name): _rename(name, one, new) for name, one in services.items()}
    return tree | {"services": renamed}


def _rename(name: str, service: Any, new: Mapping[str, str]) -> Any:
    if not isinstance(service, dict):
        return service
    service = dict(service)
    if isinstance(others := service.get("depends_on"), dict):
        service["depends_on"] = {
            new.get(other, other): dependency for other, dependency in others.items()
        }
    networks = service.get("networks") or {"default": None}
    if name in new and isinstance(networks, dict) and not service.get("network_mode"):
        service["networks"] = {key: _with_alias(one or {}, name) for key, one in networks.items()}
    return service


def _with_alias(network: Any, alias: str) -> Any:
    if isinstance(network, dict) and isinstance(given := network.get("aliases") or [], list):
        return network | {"aliases": [*given, alias]}
    return network


def network_owner(service: Section) -> str:
    """Return the key of the service in `network_mode: service:NAME`, or ""."""
    kind, _, name = service.get_string("network_mode").partition(":")
    return name.replace(".", "-") if kind == "service" else ""


def hostname_and_link_aliases(sections: Mapping[str, Section]) -> dict[str, list[str]]:
    """Return the names that `hostname` and `links` give to each service.

    A name that would stand for two services is left out. So is a host name with a domain, which
    would hide the public address of that name.
    """
    owners: dict[str, set[str]] = {}
    for name, section in sections.items():
        if re.fullmatch(r"[\w-]+", host := section.get_string("hostname")) and host != "localhost":
            owners.setdefault(host, set()).add(name)
        for other, _, alias in (link.partition(":") for link in section.get_strings("links")):
            owners.setdefault(alias or other, set()).add(other.replace(".", "-"))
    for name, section in sections.items():
        given = (
            a for one in section.sections("networks").values() for a in one.get_strings("aliases")
        )
        for taken in (name, section.get_string("container_name"), *given):
            owners.get(taken, set()).add(name)
    found: dict[str, list[str]] = {}
    for alias, (first, *others) in owners.items():
        if not others:
            found.setdefault(first, []).append(alias)
    return found
