"""Records with which arguments and targets images were built, and compares them. Does no I/O.

A stack stores no value of an argument that comes from a variable, as that may be a token.
"""

import contextlib
import hashlib
import re
from collections.abc import Collection, Iterator, Mapping
from typing import NamedTuple

from common.compose.build_config import BuildConfig, parse_build
from common.compose.error_collector import ComposeProblems, Keys
from common.compose.interpolation import substitute, variable_names
from common.compose.merging import Tree
from common.compose.project import Project
from common.compose.section_reader import Section
from common.compose.yaml_document import InterpolatedString, map_strings
from common.errors import Invalid

RELEASE = "0.7.0"  # since which stacks store `build_digests` and `build_variables`
Digests = dict[str, dict[str, str]]  # service's key -> setting -> digest of its value
# These arguments name a release, or serve only the build. They are no settings of a stack, and the
# job that promotes has other values, or none.
_OF_THE_BUILD = re.compile(
    r"(\w+_)?(COMMIT(_ID|_HASH)?|SHA|GIT_HASH|REVISION|VCS_REF|APP_VERSION|SENTRY_RELEASE)"
    r"|(\w+_)?BUILD_(DATE|TIME|TIMESTAMP|NUMBER|ID|VERSION)|VERSION|SOURCE_DATE_EPOCH|CACHE_?BUST"
    r"|(NPM|GITHUB|CI_JOB|SENTRY_AUTH)_TOKEN|(HTTPS?|NO)_PROXY",
    re.IGNORECASE,
)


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
    names = {name for differing in pairs for name, _ in differing}
    return sorted(name for name in names if not _is_of_the_build(name))


def _is_of_the_build(setting: str) -> bool:
    return bool(_OF_THE_BUILD.fullmatch(setting.removeprefix(_argument(""))))


def given_variables(project: Project, built: Collection[str]) -> tuple[str, ...]:
    """Return the variables that give a value to an argument of the services `built`."""
    uses = _argument_variables(project, built)
    return tuple(sorted({use.name for use in uses if use.has_value}))


def missing_variables(project: Project, built: Collection[str]) -> set[str]:
    """Return the variables that such an argument lacks, and for which no default fills in."""
    uses = _argument_variables(project, built)
    return {use.name for use in uses if not use.has_value and not use.has_default}


class _Use(NamedTuple):
    name: str
    has_value: bool
    has_default: bool


def _argument_variables(project: Project, built: Collection[str]) -> Iterator[_Use]:
    for key, service in _built_services(project.tree):
        if f"{project.name}_{key}" not in built:
            continue
        values = project.included.get(("services", key), project.environment)
        arguments = service.section("build").get_nullable_mapping("args")
        written = service.section("build").get_raw("args")
        if isinstance(written, list):
            written = {str(item).partition("=")[0]: item for item in written}
        for argument, value in arguments.items():
            text = written.get(argument) if isinstance(written, dict) else None
            if value is None:
                yield _Use(argument, bool(values.get(argument)), has_default=False)
            elif isinstance(text, InterpolatedString):
                for name in variable_names(text.template):
                    has_default = bool(value) and name not in text.unset
                    yield _Use(name, bool(values.get(name)), has_default)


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
