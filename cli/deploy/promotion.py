"""Gives the services of a stack the images of a deployment of another stack: `--images-from`.

A built image keeps the name that it has there. Managers keep an image as long as any service or
deployment names its digest, so the other stack may move on, or be removed.
"""

import contextlib
import datetime as dt
import functools
import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from cli.client.client import Client
from cli.client.deployed_stack import fetch_deployed_stack, fetch_earlier_release, stack_path
from cli.client.errors import ApiError, CliError, ignore_not_found
from cli.deploy import build_settings, stack_images
from cli.deploy.pipeline import PreparedStack
from cli.deploy.pull_policies import Refresh, record_pull_time
from cli.deploy.stack_images import ImageReport
from cli.deploy.stored_project import load_stored_project
from cli.flags import resolve_image
from cli.flags.resolve_image import Spec
from cli.waiting.deployment import deployment_outcome, fetch_history, last_deployment_number
from common.compose.project import Project
from common.compose.swarm_ignored_keys import DeployedStack, container_spec
from common.docker.image_reference import is_shared_image, parse
from common.errors import Invalid
from common.model.deployment import OPTION, Loss

_SOURCE = re.compile(r"([^@]+)(?:@([1-9][0-9]{0,8}))?")


class SourceStack(NamedTuple):
    """A stack as one of its deployments, which has succeeded, has made it."""

    name: str
    deployed: DeployedStack
    number: int
    message: str
    notes: list[str]  # on images that the stack has got since then

    @property
    def title(self) -> str:
        """Return a text such as "deployment 7 of staging (1a2b3c4 Fix the cart)"."""
        title = f"deployment {self.number} of {self.name}"
        return f"{title} ({self.message})" if self.message else title

    def counterpart(self, stack: str, service: str) -> str:
        """Return the name that `service` of `stack` has in this stack."""
        return f"{self.name}_{service.removeprefix(f'{stack}_')}"

    def built_services(self, stack: str) -> list[str]:
        """Return the names that the services with shared images have in `stack`."""
        return [
            f"{stack}_{name.removeprefix(f'{self.name}_')}"
            for name, spec in self.deployed.services.items()
            if is_shared_image(_image(spec))
        ]


def fetch_source(client: Client, given: str, target: str) -> SourceStack:
    """Read the deployment whose images `target` is to get. Raises CliError.

    `given` is STACK@NUMBER, or only STACK for its last deployment.
    """
    named = _SOURCE.fullmatch(given)
    if named is None:
        raise CliError(f"--images-from {given}: write STACK, or STACK@NUMBER such as staging@7")
    name = named[1]
    if name == target:
        raise CliError(f"--images-from {name} is this stack itself; name another one")
    try:
        client.get(stack_path(name))
    except ApiError as error:
        if error.status not in (403, 404):
            raise
        raise CliError(
            f"--images-from {name}: {error}. If it exists, your role has to hold for both stacks: "
            f"--stack {name} --stack {target}"
        ) from error
    history = fetch_history(client, name)
    last = last_deployment_number(history)
    number = int(named[2] or last)
    deployments = {one["Number"]: one for one in history["Deployments"]}
    if reason := _refusal_reason(name, deployments, number, is_chosen=bool(named[2])):
        raise CliError(f"--images-from {given}: {reason}")
    present = fetch_deployed_stack(client, name, history)
    if present.checks_losses:
        deployed, _ = fetch_earlier_release(client, name, present, number)
    elif number == last and _still_has_images(client, name, number):
        deployed = present
    else:
        raise CliError(
            f"--images-from {given}: {name} has changed since deployment {number}, whose images "
            f"only managers with release 0.6.0 can tell; deploy {name} again"
        )
    notes = [
        f"{service} has got another image since deployment {number}, which is not promoted; to "
        f"promote that, deploy it to {name}"
        for service, spec in deployed.services.items()
        if number == last and _image(present.services.get(service, spec)) != _image(spec)
    ]
    return SourceStack(name, deployed, number, deployments[number]["Message"], notes)


def _still_has_images(client: Client, name: str, number: int) -> bool:
    history = fetch_history(client, name)
    changed = (text for part in history["Changes"] for text in part.get("Changed") or ())
    has_other_image = any(text.startswith("Image") for text in changed)
    return last_deployment_number(history) == number and not has_other_image


def _refusal_reason(
    name: str, deployments: Mapping[int, Any], number: int, *, is_chosen: bool
) -> str:
    """Return why deployment `number` of the stack `name` has no tested images, or ""."""
    if not deployments:
        return f"it has no deployments; first run: shoal stack deploy {name}"
    see = f"see: shoal stack history {name}"
    if number not in deployments:
        kept = ", ".join(map(str, sorted(deployments)))
        return f"it has no deployment {number}; kept: {kept}; {see}"
    outcome = deployment_outcome(deployments[number])
    if outcome == "running":
        return f"its deployment {number} is still running; wait for its end, {see}"
    if outcome != "succeeded":
        return f"its deployment {number} has not succeeded ({outcome}); deploy it again, or {see}"
    # The checkout is probably that of the failed release, and its images are gone from the stack.
    for failed in deployments.values():
        if failed["RolledBackBy"] == number and not is_chosen:
            return (
                f"its deployment {failed['Number']} has failed and was rolled back; deploy a "
                f"release that works, or {see}"
            )
    return ""


def promote_images(
    stack: PreparedStack, deployed: DeployedStack, source: SourceStack, when: str
) -> ImageReport:
    """Write the images of `source` into the specs of `stack`. Does no I/O. Raises CliError.

    `when` is the value of --resolve-image.
    """
    services = stack.spec["Services"]
    stateful = stack_images.stateful_reasons(stack.pulled, deployed)
    report = ImageReport([*source.notes], [])
    problems = []
    for spec in services:
        name = spec["Name"]
        before = deployed.services.get(name, {})
        other = source.counterpart(stack.spec["Name"], name)
        tested = source.deployed.services.get(other, {})
        if name in stack.builds and tested:
            resolve_image.reuse_deployed_image(spec, tested)
            continue
        is_unchanged = name not in stack.builds and stack_images.names_same_image(spec, before)
        difference = _difference(spec, tested, other, is_stateful=name in stateful)
        if difference and not is_unchanged:
            problems.append(f"{name} has no tested image, because {difference}")
            continue
        if difference:
            stack_images.keep_image(spec, before)
            report.notes.append(f"{name} keeps its image, because {difference}")
        elif is_unchanged and name in stateful and when != "always":
            stack_images.keep_image(spec, before)
            report.notes.extend(_kept_database_notes(spec, tested))
        else:
            _take_pulled_image(spec, before, tested, when, report)
        if isinstance(stack.pull_policies.get(name), Refresh) and "@" in _image(spec):
            is_new = _image(spec) != _image(before)
            record_pull_time(spec, before, dt.datetime.now(dt.UTC), is_new_image=is_new)
    if problems:
        remedy = f"Deploy that to {source.name} first, or leave out --images-from"
        raise CliError("\nError: ".join(problems) + f"\nThe stack was not changed. {remedy}")
    return report


def _difference(spec: Spec, tested: Spec, other: str, *, is_stateful: bool) -> str:
    """Return why the image of `tested`, which is named `other`, does not fit `spec`, or ""."""
    if not tested:
        return f"there is no service {other}"
    if stack_images.names_same_image(spec, tested):
        return ""
    # Another tag is another release of the application, but may be a database's next version.
    if not is_stateful and _repository(_image(spec)) == _repository(_image(tested)):
        return ""
    return f"{other} runs {_short_name(tested)}, not {_short_name(spec)}"


def _kept_database_notes(spec: Spec, tested: Spec) -> list[str]:
    if "@" not in _image(tested) or _image(tested) == _image(spec):
        return []
    return [
        f"{spec['Name']} is stateful and keeps its image, but {tested['Name']} has another "
        f"{_short_name(tested)}; to take that, which restarts the service, add: "
        "--resolve-image always"
    ]


def _take_pulled_image(
    spec: Spec, before: Spec, tested: Spec, when: str, report: ImageReport
) -> None:
    name = spec["Name"]
    if not stack_images.names_same_image(spec, tested):
        report.notes.append(
            f"{name} gets {_short_name(tested)}, as {tested['Name']} has it, in place of "
            f"{_short_name(spec)}"
        )
    stack_images.keep_image(spec, tested)
    if "@" in _image(tested):
        return
    unknown = f"{tested['Name']} runs {_image(tested)} without a digest"
    if when == "require":
        raise CliError(f"{unknown}, so nothing was changed; deploy it with --resolve-image always")
    if stack_images.names_same_image(spec, before):
        stack_images.keep_image(spec, before)  # otherwise, all tasks would be replaced
    if when != "never":
        report.warnings.append(f"{unknown}, so {name} may run another image of that name")


def secure_shared_images(client: Client, stack: Spec, source: SourceStack) -> None:
    """Make sure that a majority of managers has the built images of `stack`. Raises CliError."""
    for image in sorted(set(filter(is_shared_image, map(_image, stack["Services"])))):
        share = functools.partial(resolve_image.push_to_managers, client, [image], None)
        if ignore_not_found(share) is None:
            raise CliError(
                f"no node that answers has {resolve_image.short_image_name(image)}, so the stack "
                f"was not changed; deploy {source.name} again"
            )


def compare_builds(
    project: Project, stack: PreparedStack, source: SourceStack, report: ImageReport
) -> list[Loss]:
    """Find what a build for this stack would do otherwise, such as write in another address.

    `stack` gets the record of `source`, so that a promotion from it is compared with the truth.
    `report` gets the differences that stop nothing, as even a VERSION can choose code.
    """
    built = _build_digests(project, source)
    wanted = build_settings.digests(project.name, stack.builds)
    inputs = stack.spec.get("Inputs", {})
    if inputs.get("BuildDigests"):
        inputs["BuildDigests"] |= {key: built.get(key, own) for key, own in wanted.items()}
    differences = build_settings.differences(wanted, built)
    if allowed := ", ".join(filter(build_settings.may_differ, differences)):
        report.warnings.append(f"the images keep the values of {source.name} for: {allowed}")
    return [
        Loss(
            kind=OPTION,
            subject=name,
            text=f"the images were built with the {name} of {source.name}, which differs here",
            keep="to build with the settings of this stack, leave out --images-from",
        )
        for name in differences
        if not build_settings.may_differ(name)
    ]


def _build_digests(project: Project, source: SourceStack) -> build_settings.Digests:
    inputs = source.deployed.inputs
    if inputs is not None and inputs.build_digests:
        return inputs.build_digests
    try:
        stored = load_stored_project(source.name, source.deployed.template, inputs)
    except Invalid:  # any client can store any text
        return {}
    return build_settings.inferred_digests(project, stored)


def _repository(image: str) -> str:
    with contextlib.suppress(Invalid):
        return parse(image).repository
    return image


def _short_name(spec: Spec) -> str:
    return resolve_image.short_image_name(_image(spec))


def _image(spec: Spec) -> str:
    return str(container_spec(spec).get("Image", ""))
