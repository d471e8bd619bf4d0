"""Gives the services of a stack the images that another stack runs: `--images-from`.

A built image keeps the name that it has there. Managers keep an image as long as any service or
deployment names its digest, so the other stack may move on, or be removed.
"""

import contextlib
import datetime as dt
import functools
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from cli.client.client import Client
from cli.client.deployed_stack import fetch_deployed_stack, stack_path
from cli.client.errors import ApiError, CliError, ignore_not_found
from cli.deploy import stack_images
from cli.deploy.pipeline import PreparedStack
from cli.deploy.pull_policies import Refresh, record_pull_time
from cli.deploy.stack_images import ImageReport
from cli.deploy.stored_project import load_stored_project
from cli.flags import resolve_image
from cli.flags.resolve_image import Spec
from cli.waiting.deployment import deployment_outcome, fetch_history, last_deployment_number
from common.compose.build_config import parse_build
from common.compose.error_collector import ComposeProblems
from common.compose.project import Project
from common.compose.section_reader import Section
from common.compose.swarm_ignored_keys import DeployedStack, container_spec
from common.docker.image_reference import is_shared_image, parse
from common.errors import Invalid
from common.model.deployment import OPTION, Loss
from common.model.extension_labels import STACK

_UNFINISHED_UPDATES = ("updating", "paused", "rollback_started", "rollback_paused")


class SourceStack(NamedTuple):
    """A stack whose last deployment has succeeded. `number` and `message` are that one's."""

    name: str
    deployed: DeployedStack
    number: int
    message: str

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


def fetch_source(client: Client, name: str, target: str) -> SourceStack:
    """Read the stack `name`, whose images `target` is to get. Raises CliError."""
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
    if reason := refusal_reason(name, history["Deployments"]):
        raise CliError(f"--images-from {name}: {reason}")
    deployed = fetch_deployed_stack(client, name, history)
    for service in client.get("/services", filters={"label": [f"{STACK}={name}"]}):
        if (service.get("UpdateStatus") or {}).get("State") in _UNFINISHED_UPDATES:
            raise CliError(
                f"--images-from {name}: the update of {service['Spec']['Name']} has not "
                f"completed; see: shoal why {name}"
            )
    number = last_deployment_number(history)
    if last_deployment_number(fetch_history(client, name)) != number:
        raise CliError(f"--images-from {name}: a deployment of it has just begun; wait for its end")
    return SourceStack(name, deployed, number, history["Deployments"][0]["Message"])


def refusal_reason(name: str, deployments: list[Any]) -> str:
    """Return why the stack with these deployments, newest first, has no tested images, or ""."""
    if not deployments:
        return f"it has no deployments; first run: shoal stack deploy {name}"
    latest = deployments[0]
    number = latest["Number"]
    outcome = deployment_outcome(latest)
    see = f"see: shoal stack history {name}"
    if outcome == "running":
        return f"its deployment {number} is still running; wait for its end, {see}"
    if outcome != "succeeded":
        return f"its deployment {number} has not succeeded ({outcome}); deploy it again, or {see}"
    # The checkout is probably that of the failed release, and its images are gone from the stack.
    for failed in deployments:
        if failed["RolledBackBy"] == number:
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
    report = ImageReport([], [])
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


def build_doubts(project: Project, stack: PreparedStack, source: SourceStack) -> Iterator[Loss]:
    """Find what a build for this stack would do otherwise, such as write in another address."""
    if source.deployed.inputs is None:
        return
    try:
        other = load_stored_project(source.name, source.deployed.template, source.deployed.inputs)
    except Invalid:  # any client can store any text
        return
    tested = _build_settings(other)
    differing: set[str] = set()
    for key, settings in _build_settings(project).items():
        if f"{project.name}_{key}" in stack.builds and key in tested:
            differing |= {name for name, _ in settings.items() ^ tested[key].items()}
    for name in sorted(differing):
        yield Loss(
            kind=OPTION,
            subject=name,
            text=f"the images were built with the {name} of {source.name}, which differs here",
            keep="to build with the settings of this stack, leave out --images-from",
        )


def _build_settings(project: Project) -> dict[str, Mapping[str, str]]:
    """Return the target and the arguments of each service with `build`."""
    settings: dict[str, Mapping[str, str]] = {}
    for key, section in Section(project.tree, (), ComposeProblems()).sections("services").items():
        if section.get_raw("build") is not None:
            build = parse_build(section, project.variables(section), {})
            arguments = {f"build argument {name}": text for name, text in build.arguments.items()}
            settings[key] = arguments | {"build target": build.target}
    return settings


def _repository(image: str) -> str:
    with contextlib.suppress(Invalid):
        return parse(image).repository
    return image


def _short_name(spec: Spec) -> str:
    return resolve_image.short_image_name(_image(spec))


def _image(spec: Spec) -> str:
    return str(container_spec(spec).get("Image", ""))
