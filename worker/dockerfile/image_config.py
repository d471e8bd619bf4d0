"""Applies instructions to an image's settings, which are `config` in the image's configuration.

Does no I/O.
"""

import copy
import json
import posixpath
import re
from collections.abc import Iterable, Mapping
from typing import Any

from worker import signals
from worker.dockerfile import shell_lexer
from worker.dockerfile.instructions import (
    Command,
    Env,
    Health,
    Label,
    Pairs,
    Start,
    Text,
    Words,
)
from worker.dockerfile.stages import BuildStep

Config = dict[str, Any]
DEFAULT_SHELL = ("/bin/sh", "-c")
# A port in EXPOSE. As in `docker run -p`, a host address and port can stand before it. They are
# ignored.
_PORTS = re.compile(
    r"(?:(?:\[[\da-f.:]+\])?[\d.:-]+:)?(\d{1,5})(?:-(\d{1,5}))?(?:/(tcp|udp|sctp)?)?\Z",
    re.IGNORECASE,
)


def apply_instruction(
    config: Config,
    step: BuildStep,
    variables: Mapping[str, str],
    escape: str,
    own_command: bool = False,
) -> tuple[Config, str]:
    """Return the image's settings after `step`, and the step's description for the build cache.

    `own_command`: whether the stage already has a CMD. If it has none, an ENTRYPOINT removes the
    CMD of the base image. Raises ValueError, Invalid.
    """
    after, name = copy.deepcopy(config), step.line.name

    def fill(text: str) -> str:
        return shell_lexer.expand(text, variables, escape)

    match step.do:
        case Env(pairs):
            pairs = tuple((fill(key), fill(value)) for key, value in pairs)
            after["Env"] = _environment(config.get("Env") or (), pairs)
            return after, f"ENV {_joined(pairs)}"
        case Label(pairs, plain):
            if not plain:
                pairs = tuple((fill(key), fill(value)) for key, value in pairs)
            after["Labels"] = {**(config.get("Labels") or {}), **dict(pairs)}
            return after, f"LABEL {_joined(pairs)}"
        case Start(command):
            line = to_exec_form(command, config)
            after["Cmd" if name == "CMD" else "Entrypoint"] = line
            after = {key: value for key, value in after.items() if value != []}
            if name == "ENTRYPOINT" and not own_command:
                after.pop("Cmd", None)
            return after, f"{name} {_listed(line)}"
        case Health():
            after["Healthcheck"] = _health(step.do)
            return after, f"HEALTHCHECK {json.dumps(after['Healthcheck'])}"
        case Words(given):
            return after, f"{name} {_several(after, name, given, variables, escape)}"
        case Text(text):
            return after, f"{name} {_single(after, name, text, fill)}"
    raise AssertionError(step.do)


def to_exec_form(command: Command, config: Config) -> list[str]:
    """Return the command as a list of words. For a shell command, the shell comes first."""
    if command.shell and command.words:
        return [*(config.get("Shell") or DEFAULT_SHELL), *command.words]
    return list(command.words)


def absolute_path(config: Config, text: str) -> str:
    """Return `text` as an absolute path in the image.

    `text` may be relative to the image's working directory.
    """
    joined = posixpath.normpath(posixpath.join("/", config.get("WorkingDir") or "/", text))
    return "/" + joined.lstrip("/")


def _single(after: Config, name: str, text: str, fill: Any) -> str:
    if name == "ONBUILD":
        after["OnBuild"] = [*(after.get("OnBuild") or ()), text]
        return text
    if name == "MAINTAINER":
        return text
    value: str = fill(text)
    if name == "WORKDIR":
        value = after["WorkingDir"] = absolute_path(after, value)
    elif name == "USER":
        after["User"] = value
    else:
        signals.parse_signal(value)
        after["StopSignal"] = value
    return value


def _several(
    after: Config, name: str, given: Iterable[str], variables: Mapping[str, str], escape: str
) -> str:
    if name == "SHELL":
        after["Shell"] = list(given)
        return f"[{' '.join(given)}]"
    if name == "EXPOSE":
        found = [
            word for text in given for word in shell_lexer.expand_words(text, variables, escape)
        ]
        known = after["ExposedPorts"] = after.get("ExposedPorts") or {}
        budget = shell_lexer.expansion_budget(variables)
        for each in map(parse_exposed_ports, found):
            budget.spend(sum(map(len, each[1:])))
            known.update({port: {} for port in each})
        return " ".join(found)
    found = [shell_lexer.expand(text, variables, escape) for text in given]
    if "" in found:
        raise ValueError("VOLUME specified can not be an empty string")
    after["Volumes"] = {**(after.get("Volumes") or {}), **{path: {} for path in found}}
    return f"[{' '.join(found)}]"


def parse_exposed_ports(text: str) -> list[str]:
    """Return the ports in `text`, each in a form such as `80/tcp`. Raises ValueError.

    `text` contains a port or a range of ports, such as `80`, `53/udp` or `8000-8010`.
    """
    match = _PORTS.match(text)
    first = int(match[1]) if match else 0
    last = int(match[2] or first) if match else 0
    if match is None or not 0 < first <= last < 65536:
        raise ValueError(f"invalid containerPort: {text}")
    return [f"{port}/{(match[3] or 'tcp').lower()}" for port in range(first, last + 1)]


def _environment(before: Iterable[str], pairs: Pairs) -> list[str]:
    """Return `before` with the new values in `pairs`. Existing variables keep their place."""
    if any(not name for name, _ in pairs):
        raise ValueError("ENV names can not be blank")
    known = {line.partition("=")[0]: line for line in before}
    known |= {name: f"{name}={value}" for name, value in pairs}
    return list(known.values())


def _health(do: Health) -> dict[str, Any]:
    if do.command is None:
        return {"Test": ["NONE"]}
    kind = "CMD-SHELL" if do.command.shell else "CMD"
    found: dict[str, Any] = {"Test": [kind, *do.command.words], **do.times}
    return {**found, "Retries": do.retries} if do.retries else found


def _joined(pairs: Pairs) -> str:
    return " ".join(f"{name}={value}" for name, value in pairs)


def _listed(found: Iterable[str]) -> str:
    return f"[{' '.join(json.dumps(word, ensure_ascii=False) for word in found)}]"
