"""Finds the volumes that a variable chooses, as in `name: static-${RELEASE}`. Does no I/O.

A new value is meant to give a new volume. For a database, it is more likely a mistake, and so is a
variable that is left out.
"""

import re
from typing import NamedTuple

from common.model.stack import StackSpec
from common.model.stack_inputs import PROJECT
from common.volumes import service_kind
from manager.deployments import contents, history
from manager.deployments.data_mounts import DataMount, describe_stack_data
from manager.store.view import View

# Managers load no YAML parser. The command writes both texts in block style.
_SECTION = re.compile(r"^volumes:\n((?: .*\n)*)", re.MULTILINE)
_VOLUME = re.compile(r"^  (\S+):\n(?:    .*\n)*?    name: (.*)$", re.MULTILINE)
_REFERENCE = re.compile(r"\$\{?(\w+)")


class _Choice(NamedTuple):
    """A mount, and the variables in its volume's name that have a value."""

    mount: DataMount
    variables: set[str]
    overrides: set[str]  # those from the shell or `stack env`, which hide an env file's value


def replaced(view: View, spec: StackSpec) -> dict[DataMount, DataMount]:
    """Return such mounts of the stored deployments, each with the one that `spec` has instead."""
    wanted = {(new.mount.service, new.mount.target): new for new in _choices(spec) if new.variables}
    if not wanted:
        return {}
    stacks = (contents.unpack(past).stack for past in history.list_deployments(view, spec.name))
    latest: dict[DataMount, _Choice] = {}
    for stack in stacks:
        for old in _choices(stack):
            latest.setdefault(old.mount, old)
    pairs = ((old, wanted.get((mount.service, mount.target))) for mount, old in latest.items())
    return {old.mount: new.mount for old, new in pairs if new is not None and _replaces(new, old)}


def _replaces(new: _Choice, old: _Choice) -> bool:
    is_complete = old.variables <= new.variables and old.overrides <= new.overrides
    return is_complete and new.mount.source != old.mount.source


def _choices(spec: StackSpec) -> list[_Choice]:
    inputs = spec.inputs
    if inputs is None or not inputs.template:
        return []
    templates = _volume_names(inputs.template)
    references = {
        name: set(_REFERENCE.findall(templates[key]))
        for key, name in _volume_names(spec.source).items()
        if templates.get(key, name) != name
    }
    if not references:
        return []
    lines = [line for file in inputs.files if file.path == PROJECT for line in file.variables]
    values = {line.name: line.text for line in lines} | inputs.shell
    given = {name for name, value in values.items() if value}
    overrides = {line.name for line in lines if line.is_pinned} | inputs.shell.keys()
    services = [
        service for service in spec.services if not service_kind.classify_spec(service).is_stateful
    ]
    return [
        _Choice(mount, references[mount.source] & given, references[mount.source] & overrides)
        for mount in describe_stack_data(services, spec.labels).mounts
        if mount.source in references
    ]


def _volume_names(text: str) -> dict[str, str]:
    """Return the `name` of each volume that has one, by its key."""
    volumes = (volume for section in _SECTION.findall(text) for volume in _VOLUME.findall(section))
    return {key: name.strip("'\"") for key, name in volumes}
