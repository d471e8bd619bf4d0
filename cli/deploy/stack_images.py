"""Decides which image each service of a stack runs: the deployed one, or its tag's present one."""

import datetime as dt
import enum
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from cli.client.client import Client
from cli.client.errors import CliError
from cli.client.parallel_requests import fetch_in_parallel
from cli.deploy.pull_policies import (
    Policy,
    PullPolicy,
    Refresh,
    record_pull_time,
    set_pulls_allowed,
)
from cli.flags import resolve_image
from cli.flags.resolve_image import Pinned, Spec
from common.compose.swarm_ignored_keys import DeployedStack, container_spec
from common.volumes.service_kind import ServiceRole, classify_json

IMAGE_ID = "com.docker.compose.image"  # a container's label; see local_images.py


class ImageReport(NamedTuple):
    """What the user should know about the images of a deployment."""

    notes: list[str]
    warnings: list[str]


class _Action(enum.Enum):
    TAKE = enum.auto()  # the image that the tag means now
    KEEP_AND_COMPARE = enum.auto()  # the deployed image; the user learns of a newer one
    KEEP = enum.auto()
    LEAVE = enum.auto()  # the name as the file has it


def pin_stack_images(
    client: Client,
    services: Sequence[Spec],
    deployed: DeployedStack,
    when: str,
    policies: Mapping[str, Policy],
) -> ImageReport:
    """Write the digests of images into the specs of a stack's services. Raises CliError.

    `policies` are by the services' names. `when` is the value of --resolve-image.
    """
    now = dt.datetime.now(dt.UTC)
    deployed = deployed._replace(services={**deployed.still_removed, **deployed.services})
    actions = {
        spec["Name"]: _choose(spec, deployed, when, policies.get(spec["Name"]), now)
        for spec in services
    }
    asking = (_Action.TAKE, _Action.KEEP_AND_COMPARE)
    wanted = [_image(spec) for spec in services if actions[spec["Name"]] in asking]
    answers = fetch_in_parallel(wanted, lambda image: resolve_image.resolve_digest(client, image))
    notes = []
    warnings = []
    for spec in services:
        action = actions[spec["Name"]]
        before = deployed.services.get(spec["Name"], {})
        policy = policies.get(spec["Name"])
        if action is _Action.TAKE:
            answer = answers[_image(spec)]
            if isinstance(answer, CliError):
                _check_lookup_is_optional(spec, before, when, policy, now, answer)
            warnings += _take(spec, before, answer)
        if action is _Action.KEEP_AND_COMPARE:
            notes += _newer_image_notes(spec, before, answers[_image(spec)])
        if action in (_Action.KEEP, _Action.KEEP_AND_COMPARE):
            keep_image(spec, before)
        if policy is PullPolicy.NEVER:
            set_pulls_allowed(spec, is_allowed=when == "always")
        if isinstance(policy, Refresh) and _digest(_image(spec)):
            record_pull_time(spec, before, now, is_new_image=_image(spec) != _image(before))
    return ImageReport(notes, list(dict.fromkeys(warnings)))


def stateful_reasons(services: Sequence[Spec], deployed: DeployedStack) -> dict[str, str]:
    """Return what makes each stateful service so, by its name."""
    reasons = {spec["Name"]: _stateful_reason(spec, deployed) for spec in services}
    return {name: reason for name, reason in reasons.items() if reason}


def _choose(
    spec: Spec, deployed: DeployedStack, when: str, policy: Policy | None, now: dt.datetime
) -> _Action:
    """Decide for one service. As in Compose, a flag beats the file's `policy`."""
    if when == "always":
        return _Action.TAKE
    before = deployed.services.get(spec["Name"], {})
    is_same = names_same_image(spec, before)
    is_stateful = bool(_stateful_reason(spec, deployed))
    is_held = policy in (PullPolicy.MISSING, PullPolicy.NEVER)
    if is_same and (is_held or (policy is None and is_stateful)):
        may_ask = when in ("auto", "require") and policy is not PullPolicy.NEVER
        # The Compose specification exempts the tag latest from the policy missing.
        if may_ask and not is_stateful and _is_latest(_image(spec)):
            return _Action.TAKE
        return _Action.KEEP_AND_COMPARE if may_ask else _Action.KEEP
    if when == "never" or policy is PullPolicy.NEVER:
        return _Action.LEAVE
    is_fresh = isinstance(policy, Refresh) and not policy.is_due(before, now)
    if (when == "changed" or is_fresh) and is_same and "@" in _image(before):
        return _Action.KEEP
    return _Action.TAKE


def _is_latest(image: str) -> bool:
    return not _digest(image) and resolve_image.familiar_name(image).endswith(":latest")


def _check_lookup_is_optional(
    spec: Spec, before: Spec, when: str, policy: Policy | None, now: dt.datetime, error: CliError
) -> None:
    """Raise CliError unless the deployment may go on after a lookup has failed with `error`."""
    refusal = resolve_image.lookup_refusal(_image(spec), error)
    is_held = policy is PullPolicy.MISSING and names_same_image(spec, before)
    if when == "require" and not is_held:
        raise refusal
    if when != "changed" and _must_pull(spec, before, policy, now):
        raise CliError(
            f"{refusal}\nThe pull_policy of {spec['Name']} demands a pull. To deploy without the "
            "registry, add: --resolve-image changed"
        )


def _must_pull(spec: Spec, before: Spec, policy: Policy | None, now: dt.datetime) -> bool:
    """Whether `policy` accepts only the image that the registry has now."""
    if _digest(_image(spec)):
        return False  # that can be no other image
    if isinstance(policy, Refresh):
        return not names_same_image(spec, before) or policy.is_due(before, now)
    return policy is PullPolicy.ALWAYS


def _take(spec: Spec, before: Spec, answer: Pinned | CliError) -> list[str]:
    """Give `spec` the image of `answer`, and return the warnings."""
    image = _image(spec)
    if not isinstance(answer, CliError):
        resolve_image.set_image(spec["TaskTemplate"], *answer)
        return []
    if not names_same_image(spec, before) or "@" not in _image(before):
        return [resolve_image.lookup_warning(image, answer)]
    keep_image(spec, before)  # otherwise, all tasks would be replaced
    return [f"{spec['Name']} keeps its deployed image: cannot look up {image}: {answer}"]


def keep_image(spec: Spec, before: Spec) -> None:
    """Give `spec` the image of the deployed spec `before`."""
    platforms = (before["TaskTemplate"].get("Placement") or {}).get("Platforms")
    # Those of the file, from `platform:`, count unless a lookup has replaced them.
    is_pinned = "@" in _image(before)
    resolve_image.set_image(spec["TaskTemplate"], _image(before), platforms if is_pinned else None)
    if image_id := (container_spec(before).get("Labels") or {}).get(IMAGE_ID):
        container = container_spec(spec)
        container["Labels"] = {IMAGE_ID: image_id} | (container.get("Labels") or {})


def _newer_image_notes(spec: Spec, before: Spec, answer: Pinned | CliError) -> list[str]:
    if isinstance(answer, CliError) or _digest(answer[0]) == _digest(_image(before)):
        return []
    state = f"{_image(spec)} is a newer one now"
    if not _digest(_image(before)):
        state = f"{_image(spec)} was deployed without a digest, so nodes may differ"
    return [
        f"{spec['Name']} keeps its image, but {state}; to take the registry's, which restarts "
        "the service, add: --resolve-image always"
    ]


def names_same_image(spec: Spec, before: Spec) -> bool:
    """Whether the image of the deployed spec `before` was taken by the name that `spec` has."""
    image = _image(spec)
    last = _image(before)
    if not last or "@" in image:
        return last == image
    tag = resolve_image.short_image_name(last)
    return resolve_image.familiar_name(tag) == resolve_image.familiar_name(image)


def _stateful_reason(spec: Spec, deployed: DeployedStack) -> str:
    kind = classify_json(spec, deployed.image_env.get(spec["Name"], ()))
    return "" if kind.role is ServiceRole.ONE_TIME else kind.stateful_reason


def _image(spec: Spec) -> str:
    return str(container_spec(spec).get("Image", ""))


def _digest(image: str) -> str:
    return image.partition("@")[2]
