"""Finds the services of a project that a command names, and what they need. Does no I/O."""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping

from msgspec.structs import replace

from common.compose import build_config
from common.compose.error_collector import ComposeProblems
from common.compose.merging import Tree
from common.compose.project import Project, active_services
from common.compose.section_reader import Section
from common.compose.service_names import network_owner
from common.errors import Invalid


def service_sections(tree: Tree) -> Mapping[str, Section]:
    """Return the services of all profiles. Their mistakes are not reported."""
    return Section(tree, (), ComposeProblems()).sections("services")


def find_key(project: Project, name: str) -> str | None:
    """Return the key of the service with this short or full name."""
    name = name.replace(".", "-")
    keys = service_sections(project.tree)
    return next((key for key in (name, name.removeprefix(f"{project.name}_")) if key in keys), None)


def select_services(
    project: Project, names: Iterable[str], profiles: Iterable[str], *, with_dependencies: bool
) -> frozenset[str]:
    """Return the keys of the services `names`, and of what they depend on. Raises Invalid.

    As in Compose, a named service needs no active profile, and nor do its dependencies that have
    one of its profiles.
    """
    sections = service_sections(project.tree)
    selected = set()
    for name in names:
        if (key := find_key(project, name)) is None:
            known = ", ".join(sections) or "none"
            raise Invalid(f"the compose file has no service {name!r}; its services are: {known}")
        selected.add(key)
    own = (profile for key in selected for profile in sections[key].get_strings("profiles"))
    available = active_services(project, [*profiles, *own])
    unvisited = list(selected) if with_dependencies else []
    while unvisited:
        found = (set(_dependencies(sections[unvisited.pop()])) & available.keys()) - selected
        selected |= found
        unvisited += found
    return frozenset(selected)


def _dependencies(service: Section) -> Iterator[str]:
    yield from service.sections("depends_on")
    yield network_owner(service)
    for link in service.get_strings("links"):
        yield link.partition(":")[0].replace(".", "-")


def activate(project: Project, keys: Collection[str]) -> Project:
    """Return `project`, in which the services `keys` need no profile."""
    services = dict(project.tree["services"])
    for key in keys:
        if isinstance(entry := services[key], dict):
            services[key] = {field: value for field, value in entry.items() if field != "profiles"}
    return replace(project, tree=project.tree | {"services": services})


def used_keys(project: Project, services: Collection[str], kind: str) -> set[str]:
    """Return the keys of the networks, volumes, secrets or configs that `services` use."""
    found: set[str] = set()
    for key, service in service_sections(project.tree).items():
        if key not in services:
            continue
        if kind == "networks":
            found.update(service.sections(kind) or ["default"])
            continue
        for item, _ in service.list_items(kind):
            found.add(str(item.get("source") if isinstance(item, dict) else item).partition(":")[0])
        if kind == "secrets":
            found.update(build_config.build_secret_names(service).values())
        if kind != "volumes":
            words = _words_in_labels(service)
            names = full_names(project, kind)
            found.update(file for file, name in names.items() if words & {file, name})
    return found


def full_names(project: Project, kind: str) -> dict[str, str]:
    """Return the names in the cluster of the secrets or configs, by their keys."""
    sections = Section(project.tree, (), ComposeProblems()).sections(kind)
    return {key: one.get_string("name") or f"{project.name}_{key}" for key, one in sections.items()}


def _words_in_labels(service: Section) -> set[str]:
    """Routes name their certificates, passwords and error pages in labels."""
    labels = service.get_mapping("labels") | service.section("deploy").get_mapping("labels")
    texts = (text for name, text in labels.items() if name.startswith("shoal."))
    return {word for text in texts for word in re.findall(r"[\w.-]+", text)}
