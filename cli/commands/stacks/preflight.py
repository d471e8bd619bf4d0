"""Asks the leader what would make a deployment fail, before anything is built or changed."""

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Any

from cli.client.client import Client
from cli.client.errors import ApiError, CliError
from cli.output import format as fmt
from common.model.extension_labels import DEVICES

if TYPE_CHECKING:
    from cli.client.api_types import DeploymentHistory
    from common.compose.swarm_ignored_keys import DeployedStack


def is_needed(
    stack: dict[str, Any],
    built: Collection[str],
    deployed: "DeployedStack",
    history: "DeploymentHistory",
) -> bool:
    """Whether more than new code can make `stack` differ from a deployment that has succeeded."""
    from common.compose.swarm_ignored_keys import container_spec

    return (
        stack["Source"] != deployed.source
        or [one["State"] for one in history["Deployments"][:1]] != ["succeeded"]
        or bool(history["Changes"])
        or uses_host_paths(stack)
        or any(
            container_spec(spec)["Image"]
            != container_spec(deployed.services.get(name, {})).get("Image")
            for spec in stack["Services"]
            if (name := spec["Name"]) not in built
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


def check(client: Client, stack: dict[str, Any], *, prune: bool, may_wait: bool) -> None:
    """Raise CliError with all problems. With `may_wait`, what nodes lack is only a warning."""
    try:
        answer = _request_dry_run(client, stack, prune=prune)
    except ApiError as error:
        # The deployment itself waits for a leader. One of 0.4.0 asks for images that are not built.
        if error.status in (403, 503):
            return
        raise
    if may_wait and not answer.get("IsRefused"):
        fmt.show_warnings({"Warnings": answer.get("Problems")})
    else:
        raise_for_problems(answer)
    fmt.show_warnings({"Warnings": answer.get("Risks")})


def fetch_problems(client: Client, stack: dict[str, Any]) -> list[str]:
    """Return the leader's problems with a stack that is refused anyway, if it can tell them."""
    try:
        return list(_request_dry_run(client, stack, prune=True).get("Problems") or ())
    except ApiError:
        return []


def _request_dry_run(client: Client, stack: dict[str, Any], *, prune: bool) -> Any:
    path = f"/shoal/stacks/{stack['Name']}/deployments"
    return client.post(path, {"Stack": stack, "Prune": prune}, dryRun=True, checkOnly=True)


def raise_for_problems(answer: Mapping[str, Any]) -> None:
    """Raise CliError if the answer to a dry run says that the deployment would fail."""
    if problems := answer.get("Problems"):
        raise CliError("\nError: ".join(problems))
