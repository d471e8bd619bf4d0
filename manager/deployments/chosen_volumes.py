"""Finds the volumes that a variable chooses, as in `name: static-${RELEASE}`. Does no I/O.

A new value is meant to give a new volume. For a database, it is more likely a mistake, and so is a
variable that is left out.
"""

import functools
from collections.abc import Mapping
from pathlib import PurePosixPath
from typing import NamedTuple

from common.errors import Invalid
from common.model.stack import StackSpec
from common.model.stack_inputs import PROJECT
from common.volumes import service_kind
from manager.deployments import contents, history
from manager.deployments.data_mounts import DataMount, describe_stack_data
from manager.store.view import View


class _Choice(NamedTuple):
    """A mount, and the variables in its volume's name that have a value."""

    mount: DataMount
    template: str  # the name as the compose file has it
    variables: set[str]
    overrides: set[str]  # those from the shell or `stack env`, which hide an env file's value


def replaced(view: View, spec: StackSpec) -> dict[DataMount, DataMount]:
    """Return such mounts of the stored deployments, each with the one that `spec` has instead."""
    wanted = {(new.mount.service, new.mount.target): new for new in _choices(spec) if new.variables}
    if not wanted:
        return {}
    stacks = (contents.unpack(past).stack for past in history.list_deployments(view, spec.name))
    latest: dict[DataMount, _Choice] = {}
    templates: dict[tuple[str, PurePosixPath], str] = {}
    for stack in stacks:
        for old in _choices(stack):
            latest.setdefault(old.mount, old)
            templates.setdefault((old.mount.service, old.mount.target), old.template)
    # An edit of the name itself is a rename, whatever its variables say.
    wanted = {role: new for role, new in wanted.items() if templates.get(role) == new.template}
    pairs = ((old, wanted.get((mount.service, mount.target))) for mount, old in latest.items())
    return {old.mount: new.mount for old, new in pairs if new is not None and _replaces(new, old)}


def _replaces(new: _Choice, old: _Choice) -> bool:
    is_complete = old.variables <= new.variables and old.overrides <= new.overrides
    return is_complete and new.mount.source != old.mount.source


def _choices(spec: StackSpec) -> list[_Choice]:
    inputs = spec.inputs
    if inputs is None or not inputs.template or not _may_fill_a_name(inputs.template):
        return []
    from common.compose.interpolation import variable_names  # most managers never need it

    written = _volume_names(inputs.template)
    templates = {
        name: written[key]
        for key, name in _volume_names(spec.source).items()
        if written.get(key, name) != name
    }
    lines = [line for file in inputs.files if file.path == PROJECT for line in file.variables]
    values = {line.name: line.text for line in lines} | inputs.shell
    given = {name for name, value in values.items() if value}
    overrides = {line.name for line in lines if line.is_pinned} | inputs.shell.keys()
    services = [
        service for service in spec.services if not service_kind.classify_spec(service).is_stateful
    ]
    choices = []
    for mount in describe_stack_data(services, spec.labels).mounts:
        if template := templates.get(mount.source):
            names = variable_names(template)
            choices.append(_Choice(mount, template, names & given, names & overrides))
    return choices


def _may_fill_a_name(template: str) -> bool:
    """Spare most managers the memory and the time that a YAML parser takes."""
    return any(" name:" in line and "$" in line for line in template.splitlines())


@functools.lru_cache(maxsize=32)  # each review reads the whole history
def _volume_names(text: str) -> Mapping[str, str]:
    """Return the `name` of each volume that has one, by its key."""
    from common.compose import yaml_document
    from common.compose.error_collector import ComposeProblems

    try:
        documents = yaml_document.load_yaml(text, "", ComposeProblems())
    except Invalid:  # any client can store any text
        return {}
    volumes = documents[0].get("volumes") if documents else None
    if not isinstance(volumes, dict):
        return {}
    return {
        key: str(volume["name"])
        for key, volume in volumes.items()
        if isinstance(volume, dict) and isinstance(volume.get("name"), str)
    }
