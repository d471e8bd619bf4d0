"""Cuts a prepared stack down to the services that a deployment covers. Does no I/O.

The whole file is converted first, so that a service gets the same spec as in a whole deployment.
"""

from collections.abc import Collection, Iterable

from cli.deploy import partial_source
from cli.deploy.pipeline import PreparedStack
from common.compose import service_selection, stack_labels
from common.compose.build_config import placeholder_image
from common.compose.container_spec import Spec
from common.compose.project import Project
from common.compose.stack_labels import PATHS, UNTRANSLATED
from common.compose.swarm_ignored_keys import DeployedStack, container_spec
from common.model import project_mounts
from common.model.extension_labels import DEPENDS_ON


def narrow_stack(
    stack: PreparedStack, project: Project, deployed: DeployedStack, keys: Collection[str]
) -> PreparedStack:
    """Return `stack` with only the services `keys`, and what these use. Raises Invalid."""
    if deployed.removed is not None:  # the others do not come back
        deployed = deployed._replace(services={})
    whole = stack.spec
    names = {f"{project.name}_{key}" for key in keys}
    covered = [service for service in whole["Services"] if service["Name"] in names]
    others = [service for service in whole["Services"] if service["Name"] not in names]
    _name_shared_builds(stack, names, others)
    absent = {service["Name"] for service in others} - deployed.services.keys()
    for service in covered:
        _drop_dependencies(service, project.name, absent)
    unsent_paths = _paths(others) - _paths(covered)
    attached = {one["Target"] for s in covered for one in s["TaskTemplate"].get("Networks") or ()}
    spec = whole | {
        "Services": covered,
        "LeftOut": others,
        "Networks": [network for network in whole["Networks"] if network["Name"] in attached],
        "Labels": _labels(whole, deployed, keys, unsent_paths),
    }
    taken = {
        kind: service_selection.used_keys(project, keys, kind) for kind in ("networks", "volumes")
    }
    for kind in ("secrets", "configs"):
        field = kind.capitalize()
        files = service_selection.full_names(project, kind)
        taken[kind] = files.keys() - _only_for_others(project, keys, kind)
        sent = {files[key] for key in taken[kind]}
        sent.update(name for mount in _mounts(covered) for name in mount.secrets)
        spec[field] = [file for file in whole[field] if file["Name"] in sent]
        spec[f"Kept{field}"] = [name for name in whole.get(f"Kept{field}", ()) if name in sent]
    spec |= partial_source.merged_fields(whole, project, deployed, taken | {"services": set(keys)})
    return stack._replace(
        spec=spec,
        builds={name: build for name, build in stack.builds.items() if name in names},
        paths=[path for path in stack.paths if path.path not in unsent_paths],
    )


def _only_for_others(project: Project, keys: Collection[str], kind: str) -> set[str]:
    used = service_selection.used_keys(project, project.tree["services"], kind)
    return used - service_selection.used_keys(project, keys, kind)


def _name_shared_builds(stack: PreparedStack, names: Collection[str], others: list[Spec]) -> None:
    """Show the leader which of the `others` run the same program, although they are not built."""
    for other in others:
        for name in sorted(stack.builds.keys() & names):
            if stack.builds[name] == stack.builds.get(other["Name"]):
                container_spec(other)["Image"] = placeholder_image(name)


def _drop_dependencies(service: Spec, stack: str, absent: Collection[str]) -> None:
    """With --no-deps, a service starts without the dependencies that were never deployed."""
    labels = service.get("Labels", {})
    entries = labels.pop(DEPENDS_ON, "").split(",")
    kept = (one for one in entries if f"{stack}_{one.partition(':')[0].strip()}" not in absent)
    if text := ",".join(kept):
        labels[DEPENDS_ON] = text


def _mounts(services: Iterable[Spec]) -> list[project_mounts.ProjectMount]:
    labels = (container_spec(service).get("Labels") or {} for service in services)
    texts = filter(None, (own.get(project_mounts.LABEL) for own in labels))
    return [mount for text in texts for mount in project_mounts.from_label(text)]


def _paths(services: Iterable[Spec]) -> set[str]:
    return {mount.source for mount in _mounts(services)}


def _labels(
    whole: Spec, deployed: DeployedStack, keys: Collection[str], unsent_paths: Collection[str]
) -> dict[str, str]:
    """Return the stack's labels, with the earlier decisions for all that is left out."""
    labels = {**deployed.labels, **whole["Labels"]}
    if PATHS in labels:
        wanted = stack_labels.decode_mount_decisions(labels)
        decisions = stack_labels.decode_mount_decisions(deployed.labels)
        decisions |= {path: one for path, one in wanted.items() if path not in unsent_paths}
        labels[PATHS] = stack_labels.encode_mount_decisions(decisions)
    earlier = deployed.labels.get(UNTRANSLATED, "").split(",")
    entries = labels[UNTRANSLATED].split(",")
    entries += [entry for entry in earlier if entry.partition(".")[0] not in keys]
    labels[UNTRANSLATED] = ",".join(dict.fromkeys(filter(None, entries)))
    return labels
