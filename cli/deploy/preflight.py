"""Asks the leader what would make a deployment fail, before anything is built or changed."""

from collections.abc import Mapping
from typing import Any

from cli.client.client import Client
from cli.client.errors import ApiError, CliError
from cli.deploy.consent import losses_in
from cli.output import format as fmt
from common.model.deployment import Loss


def check(client: Client, request: dict[str, Any], *, may_wait: bool) -> list[Loss]:
    """Return the losses of a request for a deployment. Raises CliError with all its problems.

    With `may_wait`, what nodes lack is only a warning.
    """
    try:
        answer = _request_dry_run(client, request)
    except ApiError as error:
        # The deployment waits for a starting manager, and may bring the login that a role lacks.
        if error.status in (403, 503) and not error.is_leaderless:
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
    except CliError:
        return []


def fetch_losses(client: Client, request: dict[str, Any]) -> list[Loss]:
    """Return the losses of a request without printing anything; none if it is refused."""
    try:
        return losses_in(_request_dry_run(client, request))
    except ApiError as error:
        if error.is_leaderless:
            raise
        return []


def _request_dry_run(client: Client, request: dict[str, Any]) -> Any:
    path = f"/shoal/stacks/{request['Stack']['Name']}/deployments"
    return client.post(path, request, dryRun=True, checkOnly=True)


def raise_for_problems(answer: Mapping[str, Any]) -> None:
    """Raise CliError if the answer to a dry run says that the deployment would fail."""
    if problems := answer.get("Problems"):
        raise CliError("\nError: ".join(problems))
