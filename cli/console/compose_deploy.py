"""Plans and deploys a compose file that was written in the console."""

from collections.abc import Callable, Sequence
from secrets import token_hex
from typing import Any

from msgspec.structs import replace

from cli.client.client import Client
from cli.client.deployed_stack import fetch_deployed_stack, stack_path
from cli.client.errors import CliError, MalformedResponse
from cli.deploy import pipeline
from cli.deploy.stack_images import pin_stack_images
from cli.deploy.stored_project import load_stored_project
from cli.waiting.deployment import fetch_history_to_deploy, last_deployment_number
from common.asyncio_tasks import read_in_thread
from common.compose.swarm_ignored_keys import DeployedStack
from common.errors import Invalid
from common.model.stack_inputs import StackInputs


async def plan(client: Client, name: str, source: str) -> dict[str, Any]:
    """Return what `deploy` would change and lose, with notes about the file. Raises CliError.

    `After` in the answer is the number of the stack's last deployment.
    """

    def work() -> dict[str, Any]:
        deployed = _fetch(client, name)
        after = last_deployment_number(deployed.history)
        answer = _send(client, name, source, deployed, {"After": after}, dryRun=True)
        return {"Losses": []} | answer | {"After": after}

    return await _in_thread(work)


async def deploy(
    client: Client,
    name: str,
    source: str,
    message: str,
    after: int | None,
    accepted_losses: Sequence[str] = (),
) -> dict[str, Any]:
    """Deploy the compose file `source` as the stack `name`.

    `after` and the ids in `accepted_losses` are from the plan that the user has seen: the daemon
    refuses the deployment if another one was made since, or if it would lose more. Returns the
    daemon's answer, with notes about the file. Raises CliError.
    """
    options: dict[str, Any] = {"Message": message, "After": after}
    if accepted_losses:
        options["AcceptedLosses"] = list(accepted_losses)
    return await _in_thread(lambda: _send(client, name, source, _fetch(client, name), options))


async def _in_thread(work: Callable[[], dict[str, Any]]) -> dict[str, Any]:
    try:
        return await read_in_thread(work)
    except (OSError, MalformedResponse) as error:
        raise CliError(
            "the connection to the daemon ended before its answer was complete; before you repeat "
            "this, see whether the stack has changed"
        ) from error


def _fetch(client: Client, name: str) -> DeployedStack:
    return fetch_deployed_stack(client, name, fetch_history_to_deploy(client, name))


def _send(
    client: Client,
    name: str,
    source: str,
    deployed: DeployedStack,
    options: dict[str, Any],
    **query: Any,
) -> dict[str, Any]:
    stack, notes = compose_to_stack(name, source, deployed, client)
    images = pin_stack_images(client, stack.pulled, deployed, "auto", stack.pull_policies)
    notes += [*images.notes, *images.warnings]
    body = options | {"Stack": stack.spec, "Prune": True, "RequestID": token_hex(16)}
    answer: dict[str, Any] = client.post(f"{stack_path(name)}/deployments", body, **query)
    if problems := answer.get("Problems"):
        raise CliError("\n".join(problems))
    return answer | {"Notes": [*notes, *(answer.get("Warnings") or ())]}


def compose_to_stack(
    name: str, source: str, deployed: DeployedStack, client: Client | None = None
) -> tuple[pipeline.PreparedStack, list[str]]:
    """Return the text of the editor as a stack, and notes for the user. Raises CliError."""
    try:
        project = load_stored_project(name, source, _inputs(deployed))
        stack = pipeline.prepare_stack(client, project, deployed, pipeline.Choices())
        pipeline.keep_built_images(stack, deployed)
    except Invalid as error:
        raise CliError(str(error).replace("\nError: ", "\n")) from error
    notes = [note for note in project.notes if note not in project.problems.details]
    paths = [f"{path.path}: {path.text}" for path in stack.paths]
    return stack, [*notes, *stack.lines, *paths]


def _inputs(deployed: DeployedStack) -> StackInputs | None:
    stored = deployed.inputs
    if stored is None:
        return None if deployed.services else StackInputs(template="")
    # A user of the console has seen the text, but not the values from the author's shell.
    unseen = stored.shell if stored.limited_to is not None else {}
    untrusted = tuple(sorted({*stored.untrusted, *unseen}))
    return replace(stored, limited_to=None, untrusted=untrusted)
