"""Asks the leader what would make a deployment fail, before anything is built or changed."""

from collections.abc import Mapping
from typing import Any

from cli.daemon.client import Client
from cli.daemon.errors import ApiError, CliError
from cli.output import format as fmt


def check(client: Client, stack: dict[str, Any], *, prune: bool, may_wait: bool) -> None:
    """Raise CliError with all problems. With `may_wait`, what nodes lack is only a warning."""
    path, request = f"/shoal/stacks/{stack['Name']}/deployments", {"Stack": stack, "Prune": prune}
    try:
        answer = client.post(path, request, dryRun=True, checkOnly=True)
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


def raise_problems(answer: Mapping[str, Any]) -> None:
    """Raise CliError if the answer to a dry run says that the deployment would fail."""
    if problems := answer.get("Problems"):
        raise CliError("\nError: ".join(problems))
