"""Records with which arguments and targets images were built, and compares them. Does no I/O.

A stack stores no value of an argument that comes from a variable, as that may be a token.
"""

import contextlib
import hashlib
from collections.abc import Iterator, Mapping

from common.compose.build_config import BuildConfig, parse_build
from common.compose.error_collector import ComposeProblems, Keys
from common.compose.interpolation import substitute
from common.compose.merging import Tree
from common.compose.project import Project
from common.compose.section_reader import Section
from common.compose.yaml_document import InterpolatedString, map_strings
from common.errors import Invalid

RELEASE = "0.7.0"  # since which stacks store `StackInputs.build_digests`
Digests = dict[str, dict[str, str]]  # service's key -> setting -> digest of its value


def digests(stack: str, builds: Mapping[str, BuildConfig]) -> Digests:
    """Return the record of `builds`, which are by the services' full names."""
    return {name.removeprefix(f"{stack}_"): _digests(build) for name, build in builds.items()}


def inferred_digests(project: Project, stored: Project) -> Digests:
    """Return the record for the stack `stored`, which has none.

    Its arguments from variables are taken to be written as in `project`.
    """
    variables = {**project.shell, **stored.environment}

    def refill(text: str, _keys: Keys) -> str:
        if isinstance(text, InterpolatedString) and text.template:
            with contextlib.suppress(Invalid):
                return substitute(text.template, variables)
        return text

    refilled = dict(_built_services(map_strings(project.tree, refill)))
    found = {}
    for key, section in _built_services(stored.tree):
        found[key] = _digests(parse_build(section, variables, {}))
        if key not in refilled:
            continue
        arguments = parse_build(refilled[key], variables, {}).arguments
        for name, text in section.section("build").get_nullable_mapping("args").items():
            if text is None and name in arguments:
                found[key][_argument(name)] = _digest(arguments[name])
    return found


def differences(wanted: Digests, built: Digests) -> list[str]:
    """Return the settings that differ for a service, such as "build argument API_URL"."""
    pairs = (wanted[key].items() ^ built[key].items() for key in wanted.keys() & built.keys())
    return sorted({name for differing in pairs for name, _ in differing})


def _built_services(tree: Tree) -> Iterator[tuple[str, Section]]:
    sections = Section(tree, (), ComposeProblems()).sections("services")
    return ((key, one) for key, one in sections.items() if one.get_raw("build") is not None)


def _digests(build: BuildConfig) -> dict[str, str]:
    arguments = {_argument(name): _digest(text) for name, text in build.arguments.items()}
    return arguments | {"build target": _digest(build.target)}


def _argument(name: str) -> str:
    return f"build argument {name}"


def _digest(text: str) -> str:
    return hashlib.sha256(text.encode(errors="backslashreplace")).hexdigest()[:16]
