"""Finds the volumes that a variable chooses, as in `name: static-${RELEASE}`. Does no I/O.

A new value is meant to give a new volume. For a database, it is more likely a mistake.
"""

import re

from common.model.stack import StackSpec
from common.volumes import stateful
from manager.deployments import contents, history
from manager.deployments.data_mounts import DataMount, describe_stack_data
from manager.store.view import View

# Managers load no YAML parser. The command writes both texts in block style.
_SECTION = re.compile(r"^volumes:\n((?: .*\n)*)", re.MULTILINE)
_NAME = re.compile(r"""^ +name: ['"]?([\w.-]+)['"]?$""", re.MULTILINE)


def replaced(view: View, spec: StackSpec) -> dict[DataMount, DataMount]:
    """Return such mounts of the stored deployments, each with the one that `spec` has instead."""
    wanted = {(mount.service, mount.target): mount for mount in _chosen_mounts(spec)}
    if not wanted:
        return {}
    stacks = (contents.unpack(past).stack for past in history.list_deployments(view, spec.name))
    earlier = (mount for stack in stacks for mount in _chosen_mounts(stack))
    pairs = ((old, wanted.get((old.service, old.target))) for old in earlier)
    return {old: new for old, new in pairs if new is not None and new.source != old.source}


def _chosen_mounts(spec: StackSpec) -> list[DataMount]:
    if spec.inputs is None or not spec.inputs.template:
        return []
    names = _volume_names(spec.source) - _volume_names(spec.inputs.template)
    if not names:
        return []
    services = [
        service
        for service in spec.services
        if not stateful.is_stateful(service.labels, service.task_template.container_spec)
    ]
    mounts = describe_stack_data(services, spec.labels).mounts
    return [mount for mount in mounts if mount.source in names]


def _volume_names(text: str) -> set[str]:
    return {name for section in _SECTION.findall(text) for name in _NAME.findall(section)}
