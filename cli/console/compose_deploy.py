"""Plans and deploys a compose file that was written in the console."""

import contextlib
import os.path
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from secrets import token_hex
from typing import Any
from urllib.parse import quote

from msgspec.structs import replace

from cli.client.client import Client
from cli.client.deployed_stack import fetch_deployed_stack, translate_compose_keys
from cli.client.errors import ApiError, CliError, MalformedResponse
from cli.console.deployed_files import stack_with_deployed_files
from cli.flags.resolve_image import pin_stack_images, reuse_deployed_image
from cli.project_paths.resolve_mounts import resolve_relative_mounts
from common.asyncio_tasks import read_in_thread
from common.compose import project, stack_spec
from common.compose.build_config import placeholder_image
from common.compose.swarm_ignored_keys import DeployedStack
from common.compose.variable_usage import collect_stack_inputs
from common.errors import Invalid
from common.model.base import to_builtins
from common.model.extension_labels import SOURCES, STACK
from common.model.stack_inputs import StackInputs

_NAME = "compose.yaml"


async def plan(client: Client, name: str, source: str) -> dict[str, Any]:
    """Return what `deploy` would change, with notes about the file. Raises CliError.

    `After` in the answer is the number of the stack's last deployment, or None if the cluster
    stores no deployments yet.
    """

    def work() -> dict[str, Any]:
        after = _last_number(client, name)
        return _send(client, name, source, "", after, dryRun=True) | {"After": after}

    return await _in_thread(work)


async def deploy(
    client: Client, name: str, source: str, message: str, after: int | None
) -> dict[str, Any]:
    """Deploy the compose file `source` as the stack `name`.

    `after` is from the plan that the user has seen: the daemon refuses the deployment if another
    one was made since. Returns the daemon's answer, with notes about the file. Raises CliError.
    """
    return await _in_thread(lambda: _send(client, name, source, message, after))


async def _in_thread(work: Callable[[], dict[str, Any]]) -> dict[str, Any]:
    try:
        return await read_in_thread(work)
    except (OSError, MalformedResponse) as error:
        raise CliError(
            "the connection to the daemon ended before its answer was complete; before you repeat "
            "this, see whether the stack has changed"
        ) from error


def _path(name: str) -> str:
    return f"/shoal/stacks/{quote(name, safe='')}"


def _history(client: Client, name: str) -> dict[str, Any]:
    """Return the history of a stack, the last deployment first; {} if the cluster stores none."""
    try:
        history: dict[str, Any] = client.get(f"{_path(name)}/deployments")
    except ApiError as error:
        if error.status != 404:  # releases before 0.4.0 do not know the route
            raise
        return {}
    return history if history.get("Enabled") else {}


def _last_number(client: Client, name: str) -> int | None:
    if not (history := _history(client, name)):
        return None
    return max((int(each["Number"]) for each in history.get("Deployments") or ()), default=0)


def _send(
    client: Client, name: str, source: str, message: str, after: int | None, **query: Any
) -> dict[str, Any]:
    path = _path(name)
    running = fetch_deployed_stack(client, name)
    if (
        not running.services
        and not running.inputs
        and _history(client, name).get("TakesProjectFiles")
    ):
        running = DeployedStack(inputs=StackInputs(template=""))
    spec, notes = compose_to_spec(
        name,
        source,
        *_deployed(client, path, name),
        running=running,
        client=client,
    )
    built = [each for each in spec["Services"] if _image(each) == placeholder_image(each["Name"])]
    pulled = [each for each in spec["Services"] if each not in built]
    pin_stack_images(client, pulled, name, "always", notes.append)
    for each in built:
        reuse_deployed_image(each, client.get(f"/services/{each['Name']}")["Spec"])
    if after is None:
        answer: dict[str, Any] = client.post(path, spec, **query)
    else:
        body = {"Stack": spec, "Message": message, "After": after, "Prune": True}
        answer = client.post(f"{path}/deployments", body | {"RequestID": token_hex(16)}, **query)
    if problems := answer.get("Problems"):
        raise CliError("\n".join(problems))
    return answer | {"Notes": [*notes, *(answer.get("Warnings") or ())]}


def _image(service: dict[str, Any]) -> str:
    return str(service["TaskTemplate"]["ContainerSpec"]["Image"])


def _deployed(
    client: Client, path: str, name: str
) -> tuple[str, dict[str, list[str]], set[str], dict[str, list[str]]]:
    """Return what `compose_to_spec` needs to know about the deployed stack."""
    try:
        source = client.get(path).get("Source", "")
    except ApiError as error:
        if error.status != 404:
            raise
        return "", {}, set(), {}
    services = client.get("/services", filters={"label": [f"{STACK}={name}"]})
    specs, history = [each["Spec"] for each in services], _history(client, name)
    steps = [step for last in (history.get("Deployments") or [])[:1] for step in last["Services"]]
    # A service that waits for a migration still has the image and variables of an earlier file.
    held = {step["Name"] for step in steps if step["IsHeld"] and step["IsChanged"]}
    variables = {
        spec["Name"]: spec["TaskTemplate"].get("ContainerSpec", {}).get("Env") or []
        for spec in specs
        if spec["Name"] not in held
    }
    # Scaling clears the status of a rollback, so a step that has failed counts, too.
    back = {step["Name"] for step in steps if step["IsChanged"] and not step.get("IsReady")}
    for each in services:
        if (each.get("UpdateStatus") or {}).get("State", "").startswith("rollback"):
            back.add(each["Spec"]["Name"])
    undone = {
        part["Name"]: part.get("Changed") or []
        for part in history.get("Changes") or ()
        if part["Kind"] == "service" and part["Name"] in back
    }
    return source, variables, {spec["Name"] for spec in specs if SOURCES in spec["Labels"]}, undone


def compose_to_spec(
    name: str,
    source: str,
    deployed: str = "",
    variables: Mapping[str, list[str]] | None = None,
    built: Collection[str] = (),
    undone: Mapping[str, list[str]] | None = None,
    *,
    running: DeployedStack | None = None,
    client: Client | None = None,
    inputs: StackInputs | None = None,
) -> tuple[dict[str, Any], list[str]]:
    """Return the compose file as a stack for the managers' API, and notes for the user.

    `deployed` is the compose file before, and `variables` the environment of each of its services.
    `built` names those whose images were built. For `undone`, see `stack_with_deployed_files`.
    `inputs` replace those of the `running` stack. Raises CliError.
    """
    stored = running.inputs if running is not None else None
    if inputs is None and stored is not None:
        # A user of the console has seen the text, but not the values from the author's shell.
        unseen = stored.shell if stored.limited_to is not None else {}
        untrusted = tuple(sorted({*stored.untrusted, *unseen}))
        inputs = replace(stored, limited_to=None, untrusted=untrusted)
    before, values = {}, dict[str, str]()
    if deployed:
        with contextlib.suppress(Invalid):  # any client can store any text
            earlier = load_compose_source(name, deployed, stored)
            before, values = earlier.tree, dict(earlier.environment)
    try:
        found = load_compose_source(name, source, inputs)
        changed = {each for each, _ in values.items() ^ found.environment.items()}
        spec, kept = stack_with_deployed_files(
            found, name, before, variables or {}, built, undone or {}, changed
        )
        if inputs is not None and inputs.template is not None:
            spec["Inputs"] = to_builtins(collect_stack_inputs(found, found.profiles, built))
        translate_compose_keys(spec, found, running or DeployedStack())
        kept += [f"{one.path}: {one.text}" for one in resolve_relative_mounts(client, found, spec)]
        found.problems.raise_if_any()
        notes = [note for note in found.notes if note not in found.problems.details]
        return spec | {"Source": stack_spec.render_yaml(found, found.profiles)}, [*notes, *kept]
    except Invalid as error:
        raise CliError(str(error).replace("\nError: ", "\n")) from error


def load_compose_source(name: str, source: str, inputs: StackInputs | None) -> project.Project:
    """Read a compose file with only the stored variables. Raises Invalid."""
    directory = Path(os.path.normpath(Path("/", inputs.directory if inputs else "")))

    def read(path: Path) -> bytes:
        if path == directory / _NAME:
            return source.encode()
        raise FileNotFoundError(
            2, "the console has no other files; use: shoal stack deploy", str(path)
        )

    request = project.LoadOptions(
        directory, files=(Path(_NAME),), name=name, is_on_disk=False, stored=inputs
    )
    return project.load_project(request, inputs.shell if inputs else {}, read)
