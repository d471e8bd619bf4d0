"""Reads the key `pull_policy` of a project's services, and writes the labels that it needs."""

import datetime as dt
import enum
from typing import NamedTuple

from cli.flags.resolve_image import Spec
from common.compose.error_collector import ComposeProblems
from common.compose.project import Project
from common.compose.section_reader import Section
from common.compose.service_spec import refresh_interval_ns
from common.compose.stack_labels import NEVER_PULL, PULL_POLICY, PULLED_AT
from common.model.task import SECOND


class PullPolicy(enum.Enum):
    """When a deployment asks the registry for the image of a service."""

    ALWAYS = enum.auto()
    MISSING = enum.auto()
    NEVER = enum.auto()


class Refresh(NamedTuple):
    """The policy to ask the registry once the deployed image was taken `interval_s` ago."""

    interval_s: float

    def is_due(self, deployed: Spec, now: dt.datetime) -> bool:
        try:
            age = now - dt.datetime.fromisoformat(_pulled_at(deployed))
        except (ValueError, TypeError):  # the label is missing, or was edited
            return True
        return abs(age.total_seconds()) >= self.interval_s


Policy = PullPolicy | Refresh

_POLICIES = {
    "always": PullPolicy.ALWAYS,
    "missing": PullPolicy.MISSING,
    "if_not_present": PullPolicy.MISSING,
    "never": PullPolicy.NEVER,
    "build": PullPolicy.NEVER,  # matters only for a service that has nothing to build
}


def read_pull_policies(project: Project) -> dict[str, Policy]:
    """Return the policies that the files state, by the services' full names."""
    sections = Section(project.tree, (), ComposeProblems()).sections("services")
    policies = {}
    for name, section in sections.items():
        policy = _parse(section)
        if policy is not None:
            policies[f"{project.name}_{name}"] = policy
    return policies


def set_pulls_allowed(spec: Spec, *, is_allowed: bool) -> None:
    """Tell the nodes whether they may ask a registry for the image of `spec`."""
    labels = {name: text for name, text in spec.get("Labels", {}).items() if name != PULL_POLICY}
    spec["Labels"] = labels if is_allowed else labels | {PULL_POLICY: NEVER_PULL}


def record_pull_time(spec: Spec, deployed: Spec, now: dt.datetime, *, is_new_image: bool) -> None:
    """Write when the image was taken. A lookup that finds nothing new must change no service."""
    earlier = "" if is_new_image else _pulled_at(deployed)
    pulled_at = earlier or now.isoformat(timespec="seconds")
    spec["Labels"] = (spec.get("Labels") or {}) | {PULLED_AT: pulled_at}


def _pulled_at(spec: Spec) -> str:
    return str((spec.get("Labels") or {}).get(PULLED_AT, ""))


def _parse(section: Section) -> Policy | None:
    interval_ns = refresh_interval_ns(section)
    if interval_ns is not None:
        return Refresh(interval_ns / SECOND)
    return _POLICIES.get(section.get_string("pull_policy"))
