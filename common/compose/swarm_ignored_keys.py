"""Gives services the meaning that Compose has for keys which Swarm ignores. Does no I/O.

Releases before 0.5.0 read these keys as Swarm does. A service that they have deployed keeps that
reading until the key is edited: an unchanged file must not replace tasks, or lose their files.
"""

import copy
import posixpath
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import PurePosixPath
from typing import Any, NamedTuple

from common.compose import env_templates
from common.compose.container_spec import Spec
from common.compose.error_collector import ComposeProblems
from common.compose.merging import Tree
from common.compose.project import Project
from common.compose.section_reader import Section
from common.compose.service_names import hostname_and_link_aliases
from common.compose.stack_labels import ALIASES, UNTRANSLATED
from common.model import extension_labels
from common.model.stack_inputs import StackInputs

_SHM = "/dev/shm"


class DeployedStack(NamedTuple):
    """A deployed stack: the specs of its services by name, its labels, and its compose file."""

    services: Mapping[str, Spec] = {}
    labels: Mapping[str, str] = {}
    read_tree: Callable[[], Tree] = dict
    source: str = ""
    inputs: StackInputs | None = None
    pending: Mapping[str, Spec] = {}  # the specs of the last deployment, unless it has succeeded
    history: Mapping[str, Any] = {"Deployments": (), "Changes": ()}
    checks_losses: bool = False  # the leader knows the fields that requests have since 0.6.0
    release: str = ""  # as which the cluster works; "": before 0.6.0
    image_env: Mapping[str, Sequence[str]] = {}  # `Service.image_env`, by the services' names
    leftover: StackInputs | None = None  # the variables of a removed stack of this name
    removed: Mapping[str, Any] | None = None  # that stack, as it was at its removal
    still_removed: Mapping[str, Spec] = {}  # services that no deployment has brought back since
    expires_at: str = ""
    has_stopped_services: bool = False

    @property
    def latest_specs(self) -> dict[str, Spec]:
        """Return the services as the last deployment, and whoever came after it, wants them."""
        return {**self.services, **self.pending}

    @property
    def template(self) -> str:
        """Return the compose file with its references to variables, if the stack has that."""
        return (self.inputs and self.inputs.template) or self.source


class _Service(NamedTuple):
    section: Section
    stack: str
    is_awaited: bool  # another service waits for its completion
    aliases: list[str]
    networks: Collection[str]  # those of the stack; on others, an alias could be taken
    deployed: Spec
    texts: list[str]  # see `env_templates.variable_texts`


def apply_compose_semantics(stack: Spec, project: Project, deployed: DeployedStack) -> None:
    """Complete the services of `stack`, which is made from `project`, for a deployment."""
    listed, kept = deployed.labels.get(UNTRANSLATED), []
    candidates = set((listed or "").split(","))
    for spec, service in _services(stack, project, deployed):
        name = str(service.section.keys[-1])
        for key, rule in _RULES.items():
            # A server stays one, also when its published ports are removed.
            is_candidate = listed is None or key == "restart" or f"{name}.{key}" in candidates
            if is_candidate and _runs_without(key, service, deployed):
                kept.append(f"{name}.{key}")
                why = "keeps the meaning that it was deployed with, until you edit it"
                project.problems.add_verbose_note((*service.section.keys, key), why)
            else:
                rule(spec, service)
    stack["Labels"] = stack.get("Labels", {}) | {UNTRANSLATED: ",".join(kept)}


def translate_keys(stack: Spec, project: Project, keys: Collection[str]) -> None:
    """Like `apply_compose_semantics`, but only for these keys of a stack that is not deployed."""
    for spec, service in _services(stack, project, DeployedStack()):
        for key in keys:
            _RULES[key](spec, service)


def container_spec(spec: Spec) -> Spec:
    found: Spec = spec.get("TaskTemplate", {}).get("ContainerSpec", {})
    return found


def _services(
    stack: Spec, project: Project, deployed: DeployedStack
) -> list[tuple[Spec, _Service]]:
    sections = Section(project.tree, (), ComposeProblems()).sections("services")
    dependencies = {
        dependency.strip().removeprefix(f"{stack['Name']}_")
        for spec in stack["Services"]
        for dependency in spec.get("Labels", {}).get(extension_labels.DEPENDS_ON, "").split(",")
    }
    aliases, found = hostname_and_link_aliases(sections), []
    texts = env_templates.variable_texts(project.env_store.chosen.values())
    own = {network["Name"] for network in stack["Networks"]}
    for spec in stack["Services"]:
        name = spec["Name"].removeprefix(f"{stack['Name']}_")
        service = _Service(
            section=sections[name],
            stack=stack["Name"],
            is_awaited=f"{name}:completed" in dependencies,
            aliases=aliases.get(name, []),
            networks=own,
            deployed=deployed.services.get(spec["Name"], {}),
            texts=texts,
        )
        found.append((spec, service))
    return found


def _runs_without(key: str, service: _Service, deployed: DeployedStack) -> bool:
    """Whether the service is deployed with the same value of `key`, but without its translation."""
    if not container_spec(service.deployed) or not _lacks(key, service):
        return False
    services = Section(deployed.read_tree(), (), ComposeProblems()).section("services")
    name = str(service.section.keys[-1])
    # Other clients store no file. Mounts are compared in the specs, as paths differ by checkout.
    if name not in services or key == "volumes":
        return True
    return bool(services.section(name).get_raw(key) == service.section.get_raw(key))


def _lacks(key: str, service: _Service) -> bool:
    if key == "hostname":  # a deployed spec names its networks by id
        networks = service.deployed["TaskTemplate"].get("Networks") or ()
        has = {alias for one in networks for alias in one.get("Aliases") or ()}
        has.update((service.deployed.get("Labels") or {}).get(ALIASES, "").split(","))
        return bool({*service.aliases} - has)
    _RULES[key](translated := copy.deepcopy(service.deployed), service)
    return translated != service.deployed


def _mount_shared_memory(spec: Spec, service: _Service) -> None:
    size, container = service.section.get_size("shm_size"), container_spec(spec)
    mounts = container.get("Mounts") or []
    if size and all(posixpath.normpath(mount["Target"]) != _SHM for mount in mounts):
        options = {"SizeBytes": size, "Mode": 0o1777}
        container["Mounts"] = [*mounts, {"Type": "tmpfs", "Target": _SHM, "TmpfsOptions": options}]


def _clear_entrypoint(spec: Spec, service: _Service) -> None:
    # Without a command, nothing would be left to run.
    if service.section.get_raw("entrypoint") in ("", []) and service.section.get_command("command"):
        container_spec(spec)["Command"] = [""]


def _allow_completion(spec: Spec, service: _Service) -> None:
    """Let exit code 0 end a service that may be a setup step. Crashes still restart it."""
    # The leader makes a job of an awaited service, which is not restarted at all.
    is_decided = service.is_awaited or any(
        map(service.section.has_value, ("restart", "deploy", "ports", "expose"))
    )
    if is_decided or spec["TaskTemplate"].get("RestartPolicy"):
        return
    # A service that was deployed before the table had its image keeps its policy, and so its tasks.
    deployed = service.deployed.get("TaskTemplate", {}).get("RestartPolicy") or {}
    if deployed.get("Condition") == "on-failure" or not _is_database(spec):
        spec["TaskTemplate"]["RestartPolicy"] = {"Condition": "on-failure"}


def _is_database(spec: Spec) -> bool:
    from common.volumes.service_kind import classify_json  # imported here, as it takes long

    return classify_json(spec).is_database_server


def _name_anonymous_volumes(spec: Spec, service: _Service) -> None:
    """Keep the anonymous volumes of a single replica, as Compose does for the next container."""
    replicated, labels = spec.get("Mode", {}).get("Replicated"), spec.get("Labels") or {}
    is_single = (
        replicated is not None
        and replicated.get("Replicas", 1) <= 1
        and not service.is_awaited
        and not labels.keys() & {extension_labels.VOLUMES, extension_labels.AUTOSCALE}
    )
    mounts = container_spec(spec).get("Mounts") or []
    in_use = {mount.get("Source") for mount in container_spec(service.deployed).get("Mounts") or ()}
    targets = {PurePosixPath(mount["Target"]) for mount in mounts}
    sources = {mount.get("Source") for mount in mounts}
    for mount in mounts:
        if _may_hold_data(mount, targets):
            name = "-".join([spec["Name"], *re.findall(r"[A-Za-z0-9_.]+", mount["Target"])])
            if (is_single or name in in_use) and name not in sources:
                sources.add(name)
                options = mount.get("VolumeOptions") or {}
                own = options.get("Labels", {}) | {extension_labels.STACK: service.stack}
                mount.update(Source=name, VolumeOptions=options | {"Labels": own})


def _may_hold_data(mount: Spec, targets: set[PurePosixPath]) -> bool:
    """Whether `mount` is an anonymous volume, and not one that only uncovers the image's files."""
    path = PurePosixPath(mount["Target"])
    return (
        mount.get("Type") == "volume"
        and not (mount.get("Source") or mount.get("ReadOnly"))
        and not (mount.get("VolumeOptions") or {}).get("DriverConfig")
        and path.name != "node_modules"
        and targets.isdisjoint(path.parents)
    )


def _add_aliases(spec: Spec, service: _Service) -> None:
    for network in spec["TaskTemplate"].get("Networks") or ():
        if network["Target"] in service.networks and network.get("Aliases"):
            network["Aliases"] = list(dict.fromkeys([*network["Aliases"], *service.aliases]))


def _escape_foreign_templates(spec: Spec, service: _Service) -> None:
    """Pass on stored values, and the application's own templates, such as FORMAT={{ title }}."""
    lines = container_spec(spec).get("Env") or []
    deployed = set(container_spec(service.deployed).get("Env") or ())
    lines[:] = [env_templates.escape_line(line, service.texts, deployed) for line in lines]


_RULES: dict[str, Callable[[Spec, _Service], None]] = {
    "shm_size": _mount_shared_memory,
    "entrypoint": _clear_entrypoint,
    "restart": _allow_completion,
    "volumes": _name_anonymous_volumes,
    "hostname": _add_aliases,
    "environment": _escape_foreign_templates,
}
