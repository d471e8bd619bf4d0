"""Reads a service of an inactive profile from the checkout, for `shoal stack run`."""

import contextlib
import sys
from collections.abc import Sequence

from cli.client.client import Client
from cli.client.deployed_stack import fetch_deployed_stack
from cli.client.errors import CliError
from cli.commands.stacks import stack_builds
from cli.deploy import named_services, pipeline
from cli.deploy.checkout import read_checkout
from cli.deploy.partial_stack import narrow_stack
from cli.deploy.remembered_options import GivenOptions
from cli.deploy.stack_images import pin_stack_images
from cli.output import format as fmt
from common.compose.container_spec import Spec
from common.compose.service_selection import find_key
from common.compose.swarm_ignored_keys import DeployedStack, container_spec
from common.errors import Invalid


def load_inactive_service(
    client: Client, stack: str, service: str, resolve_image: str | None
) -> Spec | None:
    """Return a stack with only `service`, and build its image. Raises CliError.

    Return None unless the checkout here has it in a profile that is not deployed.
    """
    deployed = fetch_deployed_stack(client, stack, None)
    if not deployed.services or {service, f"{stack}_{service}"} & deployed.services.keys():
        return None
    # The command works on the stack's data, so it needs the stack's passwords.
    keep_env = deployed.inputs is not None
    try:
        checkout = read_checkout(
            client, stack, GivenOptions(), overwrite_env=False, keep_env=keep_env, trust_env=False
        )
    except Invalid:  # there may be no checkout at all
        return None
    if find_key(checkout.project, service) not in named_services.inactive_keys(checkout):
        return None
    deployed = checkout.deployed
    try:
        checkout, keys = named_services.select(checkout, [service], with_dependencies=False)
        choices = pipeline.Choices(content=checkout.options)
        whole = pipeline.prepare_stack(client, checkout.project, deployed, choices)
        own = narrow_stack(whole, checkout.project, deployed, keys)
    except Invalid as error:
        raise CliError(str(error)) from error
    has_policy = any(spec["Name"] in own.pull_policies for spec in own.pulled)
    default = "never" if _lacks_digests(whole.pulled, deployed) and not has_policy else "auto"
    when = resolve_image or default
    images = pin_stack_images(client, own.pulled, deployed, when, own.pull_policies)
    fmt.show_warnings({"Warnings": images.warnings})
    with contextlib.redirect_stdout(sys.stderr):  # standard output is the command's
        stack_builds.build_stack_images(
            client, own.spec, own.builds, deployed.services, again=False, quiet=False
        )
    return own.spec


def _lacks_digests(pulled: Sequence[Spec], deployed: DeployedStack) -> bool:
    """Whether the stack runs its registries' images by tag, as after --resolve-image never."""
    names = {spec["Name"] for spec in pulled} & deployed.services.keys()
    images = [container_spec(deployed.services[name]).get("Image", "") for name in names]
    return bool(images) and not any("@" in image for image in images)
