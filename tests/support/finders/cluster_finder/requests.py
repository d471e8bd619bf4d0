"""Reads what a typed command asks for, as its user would say it."""

import dataclasses
import shlex
from collections.abc import Collection, Iterator
from typing import Any

import yaml

# All other options take a value.
SWITCHES = frozenset(
    {
        "--accept-losses",
        "--detach",
        "--force",
        "--keep-env",
        "--move-volumes",
        "--no-deps",
        "--quiet",
        "--renew-anon-volumes",
        "--rollback-on-failure",
        "--volumes",
        "--wait",
        "--yes",
    }
)
_OTHER_NAMES = {"stack up": "stack deploy", "stack down": "stack rm"}
_WITH_DEPENDENCIES = ("stack deploy", "stack start")


@dataclasses.dataclass(frozen=True)
class Request:
    command: str  # such as `stack deploy` or `stack env set`
    options: dict[str, str]
    arguments: list[str]
    services: frozenset[str] = frozenset()  # which it may change; see `names`
    stack: str = ""  # set if it is about the whole of this stack
    releases: dict[str, str] = dataclasses.field(default_factory=dict)  # images, by service

    def names(self, service: str) -> bool:
        return service in self.services or service.startswith(f"{self.stack}_")

    @property
    def is_about_nodes(self) -> bool:
        return self.command.startswith(("node ", "swarm ", "volume "))


def read_request(line: str, compose_file: str) -> Request:
    words, options = _split(shlex.split(line))
    length = 3 if words[:2] in (["stack", "env"], ["route", "maintenance"]) else 2
    command = " ".join(words[:length])
    request = Request(_OTHER_NAMES.get(command, command), options, words[length:])
    if words[0] == "stack":
        return _for_stack(request, read_services(compose_file))
    if words[0] != "service":
        return request
    if request.command == "service create":
        releases = {options["--name"]: request.arguments[0]}
        return dataclasses.replace(request, services=frozenset(releases), releases=releases)
    services = frozenset(word.partition("=")[0] for word in request.arguments)
    releases = dict.fromkeys(services, options["--image"]) if "--image" in options else {}
    return dataclasses.replace(request, services=services, releases=releases)


def read_services(compose_file: str) -> dict[str, Any]:
    return yaml.load(compose_file, yaml.CSafeLoader)["services"] if compose_file else {}


def with_dependencies(entries: dict[str, Any], keys: Collection[str]) -> set[str]:
    needed = {other for key in keys for other in _dependencies(entries.get(key, {}))}
    return {*keys} | (with_dependencies(entries, needed) if needed else set())


def _dependencies(entry: dict[str, Any]) -> Iterator[str]:
    yield from entry.get("depends_on", ())
    if owner := entry.get("network_mode", "").partition("service:")[2]:
        yield owner


def _for_stack(request: Request, entries: dict[str, Any]) -> Request:
    stack, *keys = request.arguments
    if request.command.startswith("stack env"):
        keys = []
    if request.command in _WITH_DEPENDENCIES and "--no-deps" not in request.options:
        keys = list(with_dependencies(entries, keys))
    releases = {
        f"{stack}_{key}": entry.get("image", "")
        for key, entry in entries.items()
        if request.command == "stack deploy" and (key in keys or not keys)
    }
    services = frozenset(f"{stack}_{key}" for key in keys)
    whole = "" if keys else stack
    return dataclasses.replace(request, services=services, stack=whole, releases=releases)


def _split(words: list[str]) -> tuple[list[str], dict[str, str]]:
    plain = []
    options = {}
    rest = iter(words)
    for word in rest:
        if word.startswith("--"):
            options[word] = "" if word in SWITCHES else next(rest, "")
        else:
            plain.append(word)
    return plain, options
