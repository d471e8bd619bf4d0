"""Implements `shoal stack outdated`, which compares the deployed images with their registries."""

import functools
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from cli.client.client import Client
from cli.client.deployed_stack import stack_path
from cli.client.errors import ApiError, CliError
from cli.client.parallel_requests import fetch_in_parallel
from cli.client.registry_auth import registry_auth_header
from cli.commands.stacks.stack_services import is_job
from cli.flags.resolve_image import short_image_name
from cli.output import format as fmt
from cli.output.command_helpers import output_option, pass_client
from common.compose.error_collector import ComposeProblems
from common.compose.section_reader import Section
from common.compose.stack_labels import NEVER_PULL, PULL_POLICY
from common.compose.yaml_document import load_yaml
from common.docker.image_reference import is_shared_image
from common.errors import Invalid
from common.model.extension_labels import RUN_OF, SCHEDULE, STACK
from common.reason_codes import Reason

if TYPE_CHECKING:
    from cli.client.api_types import Service

_FIELDS = ("Stack", "Image", "State", "Command", "Error")
_NAME_IN_FILE = "com.docker.stack.image"  # a label of `docker stack deploy`


class _DeployedImage(NamedTuple):
    stack: str
    tag: str
    digest: str
    exemption: str  # why it follows no tag: built, pinned or local


@click.command()
@click.option(
    "-a", "--all", "every", is_flag=True, help="Also list current, built and pinned images."
)
@output_option
@click.argument("name", metavar="[STACK]", required=False)
@pass_client
def outdated(client: Client, every: bool, output: str, name: str | None) -> None:
    """List the deployed images whose tags have moved.

    Each has the command that takes the new image. Without STACK, checks all stacks. Needs no
    checkout, and pulls and changes nothing. An image that cannot be compared has the state
    unknown, and the exit code is then 1.
    """
    stacks = client.get("/shoal/stacks") if name is None else [client.get(stack_path(name))]
    label = STACK if name is None else f"{STACK}={name}"
    services = client.get("/services", filters={"label": [label]})
    pinned = {service for stack in stacks for service in _pinned_services(stack)}
    users = _services_by_image(services, pinned)
    tags = (image.tag for image in users if image.digest and not image.exemption)
    answers = fetch_in_parallel(tags, functools.partial(_look_up, client))
    items = [_compare(image, users[image], answers.get(image.tag, "")) for image in sorted(users)]
    shown = [item for item in items if every or item["State"] in ("outdated", "unknown")]
    rows = [[item[field] for field in _FIELDS] for item in shown]
    headings = [field.upper() for field in _FIELDS]
    fmt.show_list(headings, rows, shown, quiet=False, output=output, below=("ERROR", "COMMAND"))
    if unknown := sum(item["State"] == "unknown" for item in items):
        raise CliError(f"{fmt.pluralize(unknown, 'image')} could not be compared")


def _pinned_services(stack: dict[str, Any]) -> list[str]:
    """Return the services whose image has a digest in the stack's compose file."""
    problems = ComposeProblems()
    try:
        tree = next(iter(load_yaml(stack.get("Source", ""), "", problems)), {})
    except Invalid:  # any client can store any text
        return []
    return [
        f"{stack['Name']}_{name.replace('.', '-')}"
        for name, section in Section(tree, (), problems).sections("services").items()
        if "@" in section.get_string("image")
    ]


def _services_by_image(
    services: Iterable["Service"], pinned: set[str]
) -> dict[_DeployedImage, list["Service"]]:
    users: dict[_DeployedImage, list[Service]] = {}
    for service in services:
        if RUN_OF not in service["Spec"]["Labels"]:
            image = _deployed_image(service, pinned)
            users.setdefault(image, []).append(service)
    return users


def _deployed_image(service: "Service", pinned: set[str]) -> _DeployedImage:
    labels = service["Spec"]["Labels"]
    image = service["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"]
    tag = short_image_name(image)
    digest = image.partition("@")[2]
    is_pinned = service["Spec"]["Name"] in pinned or "@" in labels.get(_NAME_IN_FILE, "")
    exemption = ""
    if is_shared_image(image):
        exemption = "built"
    elif "@" in tag or (digest and is_pinned):
        exemption = "pinned"
    elif labels.get(PULL_POLICY) == NEVER_PULL:
        exemption = "local"
    return _DeployedImage(labels[STACK], tag, digest, exemption)


def _look_up(client: Client, tag: str) -> str | CliError:
    try:
        login = registry_auth_header(tag)
        return str(client.call("GET", f"/distribution/{tag}/digest", headers=login)["Digest"])
    except CliError as error:
        if isinstance(error, ApiError) and error.reason is Reason.UNKNOWN_ROUTE:
            raise CliError(
                "`shoal stack outdated` needs release 0.8.0 on this manager; to upgrade it, run: "
                "shoal node upgrade"
            ) from error
        return error


def _compare(
    image: _DeployedImage, services: list["Service"], answer: str | CliError
) -> dict[str, Any]:
    item = {
        "Stack": image.stack,
        "Image": image.tag,
        "Services": sorted(service["Spec"]["Name"] for service in services),
        "State": "unknown",
        "Digest": image.digest,
        "RegistryDigest": "",
        "Command": "",
        "Error": "",
    }
    if image.exemption:
        return item | {"State": image.exemption}
    command = _update_command(image.stack, services)
    if not image.digest:
        return item | {"Command": command, "Error": "it was deployed without a digest"}
    if isinstance(answer, CliError):
        return item | {"Error": str(answer)}
    if answer == image.digest:
        return item | {"State": "current", "RegistryDigest": answer}
    return item | {"State": "outdated", "RegistryDigest": answer, "Command": command}


def _update_command(stack: str, services: list["Service"]) -> str:
    names = sorted(service["Spec"]["Name"] for service in services)
    # Only a deployment runs a migration before the services that need it get the new code.
    if any(is_job(service) and SCHEDULE not in service["Spec"]["Labels"] for service in services):
        own = " ".join(name.removeprefix(f"{stack}_") for name in names)
        return f"shoal stack deploy --resolve-image always --no-deps {stack} {own}"
    return f"shoal service refresh {' '.join(names)}"
