"""Asks the leader what would make a deployment fail, before anything is built or changed."""

from collections.abc import Collection, Mapping
from typing import Any

import msgspec

from cli.client.client import Client
from cli.client.errors import ApiError, CliError
from cli.deploy.consent import losses_in
from cli.output import format as fmt
from common.compose.swarm_ignored_keys import DeployedStack, container_spec
from common.model import project_mounts
from common.model.deployment import Loss
from common.model.extension_labels import DEVICES
from common.model.stack_inputs import StackInputs, changed_variable_names


def is_needed(stack: dict[str, Any], built: Collection[str], deployed: DeployedStack) -> bool:
    """Whether more than new code can make `stack` differ from a deployment that has succeeded."""
    history = deployed.history
    sent = msgspec.convert(stack.get("Inputs", {}), StackInputs)
    return (
        stack["Source"] != deployed.source
        or not stack.get("Labels", {}).items() <= deployed.labels.items()  # such as a rename
        or not deployed.services.keys() <= {spec["Name"] for spec in stack["Services"]}
        or [last["State"] for last in history["Deployments"][:1]] != ["succeeded"]
        or bool(history["Changes"])
        or bool(changed_variable_names(deployed.inputs or StackInputs(), sent))
        or uses_host_paths(stack)
        or any(
            project_mounts.LABEL in container_spec(s).get("Labels", ()) for s in stack["Services"]
        )
        or any(
            container_spec(spec)["Image"]
            != container_spec(deployed.services.get(spec["Name"], {})).get("Image")
            for spec in stack["Services"]
            if spec["Name"] not in built
        )
    )


def uses_host_paths(stack: dict[str, Any]) -> bool:
    """Whether a service has a bind mount or a device."""
    specs = stack["Services"]
    return any(DEVICES in spec.get("Labels", ()) for spec in specs) or any(
        mount.get("Type") == "bind"
        for spec in specs
        for mount in spec["TaskTemplate"]["ContainerSpec"].get("Mounts", ())
    )


def check(client: Client, request: dict[str, Any], *, may_wait: bool) -> list[Loss]:
    """Return the losses of a request for a deployment. Raises CliError with all its problems.

    With `may_wait`, what nodes lack is only a warning.
    """
    try:
        answer = _request_dry_run(client, request)
    except ApiError as error:
        # The deployment itself waits for a leader, and may bring the login that a role lacks.
        if error.status in (403, 503):
            return []
        raise
    if may_wait and not answer.get("IsRefused"):
        fmt.show_warnings({"Warnings": answer.get("Problems")})
    else:
        raise_for_problems(answer)
    fmt.show_warnings({"Warnings": answer.get("Risks")})
    return losses_in(answer)


def fetch_problems(client: Client, stack: dict[str, Any]) -> list[str]:
    """Return the leader's problems with a stack that is refused anyway, if it can tell them."""
    try:
        return list(_request_dry_run(client, {"Stack": stack}).get("Problems") or ())
    except ApiError:
        return []


def _request_dry_run(client: Client, request: dict[str, Any]) -> Any:
    path = f"/shoal/stacks/{request['Stack']['Name']}/deployments"
    return client.post(path, request, dryRun=True, checkOnly=True)


def raise_for_problems(answer: Mapping[str, Any]) -> None:
    """Raise CliError if the answer to a dry run says that the deployment would fail."""
    if problems := answer.get("Problems"):
        raise CliError("\nError: ".join(problems))
