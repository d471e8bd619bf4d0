"""Asks the leader what would make a deployment fail, before anything is built or changed."""

from collections.abc import Mapping
from typing import Any

from cli.daemon.client import Client
from cli.daemon.errors import ApiError, CliError
from cli.output import format as fmt


def check(client: Client, stack: dict[str, Any], *, prune: bool, may_wait: bool) -> None:
    """Raise CliError with all problems. With `may_wait`, what nodes lack is only a warning."""
    try:
        answer = _ask(client, stack, prune=prune)
    except ApiError as error:
        # The deployment itself waits for a leader. One of 0.4.0 asks for images that are not built.
        if error.status in (403, 503):
            return
        raise
    if may_wait and not answer.get("IsRefused"):
        fmt.show_warnings({"Warnings": answer.get("Problems")})
    else:
        raise_problems(answer)
    fmt.show_warnings({"Warnings": answer.get("Risks")})


def known_problems(client: Client, stack: dict[str, Any]) -> list[str]:
    """Return the leader's problems with a stack that is refused anyway, if it can tell them."""
    try:
        return list(_ask(client, stack, prune=True).get("Problems") or ())
    except ApiError:
        return []


def _ask(client: Client, stack: dict[str, Any], *, prune: bool) -> Any:
    path = f"/shoal/stacks/{stack['Name']}/deployments"
    return client.post(path, {"Stack": stack, "Prune": prune}, dryRun=True, checkOnly=True)


def raise_problems(answer: Mapping[str, Any]) -> None:
    """Raise CliError if the answer to a dry run says that the deployment would fail."""
    if problems := answer.get("Problems"):
        raise CliError("\nError: ".join(problems))
