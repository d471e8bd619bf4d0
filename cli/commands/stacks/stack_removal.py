"""Removes a stack, and either names its volumes or removes them, too."""

import contextlib
import itertools
import time
from collections.abc import Callable, Sequence
from http import HTTPStatus
from typing import Any

import click

from cli.client.client import Client
from cli.client.errors import ApiError, CliError
from cli.commands.volumes import volume_copies
from cli.deploy import consent
from cli.flags.stop_timeout import check_grace_periods
from cli.output import format as fmt
from cli.output.views.local_volumes import fetch_volume_copies
from cli.waiting.deployment import check_role, show_object_changes
from cli.waiting.drain import GONE, POLL_S
from cli.waiting.manager_retry import read_from_leader
from cli.waiting.status_line import StatusLine
from common.errors import Invalid
from common.model.extension_labels import STACK

Copies = list[dict[str, Any]]
Removal = Callable[[Client, str], None]


class _StackNotFound(ApiError):
    """The daemon has no such stack, or none that the user's role may see."""


def check_names(client: Client, names: Sequence[str]) -> None:
    """Raise CliError if a name means a service, as in `docker compose down SERVICE`."""
    if len(names) < 2:
        return
    stacks = {stack["Name"] for stack in client.get("/shoal/stacks")}
    # This maps each named stack, even a removed one, to its services.
    services: dict[str, set[str]] = {}
    for name in names:
        if (stored := _fetch_stored(client, name)) or name in stacks:
            services[name] = {spec["Name"] for spec in stored.get("StillRemoved", ())}
    for name, stack in itertools.product(sorted(names - services.keys()), services):
        deployed = {spec["Name"] for spec in _service_specs(client, stack)}
        known = services[stack] | deployed
        in_checkout = _services_in_checkout(client, stack)
        if known & in_checkout:  # otherwise, it is another project
            known |= in_checkout
        for full in known & {name, f"{stack}_{name}"}:
            remedy = "It is not deployed. To remove one volume: shoal volume rm --all-nodes VOLUME"
            if full in deployed:
                remedy = (
                    f"To stop it: shoal stack stop {stack} {full.removeprefix(f'{stack}_')}\n"
                    f"To remove it: shoal service rm {full}"
                )
            raise CliError(
                f"nothing was removed: {name} is not a stack, but a service of {stack}\n{remedy}"
            )


def check_timeout(client: Client, stacks: Sequence[str], seconds: int) -> None:
    """Raise CliError if a service would be killed before Compose's --timeout is over."""
    specs = (spec for stack in stacks for spec in _service_specs(client, stack))
    check_grace_periods(specs, seconds, "nothing was removed")


def _service_specs(client: Client, stack: str) -> list[dict[str, Any]]:
    found = client.get("/services", filters={"label": [f"{STACK}={stack}"]})
    return [service["Spec"] for service in found]


def _services_in_checkout(client: Client, stack: str) -> set[str]:
    """Return the full names of the services here. The cluster lacks those of inactive profiles."""
    from cli.deploy.checkout import read_checkout  # slow to import, and rarely needed
    from cli.deploy.remembered_options import GivenOptions
    from common.compose.service_selection import service_sections

    try:
        checkout = read_checkout(
            client, stack, GivenOptions(), overwrite_env=False, keep_env=False, trust_env=False
        )
    except (Invalid, CliError, click.UsageError, OSError):  # a removal needs no checkout
        return set()
    return {f"{stack}_{key}" for key in service_sections(checkout.project.tree)}


def remove_if_present(remove: Removal, client: Client, stack: str) -> None:
    """Call `remove`, and accept that the stack is gone, as after its expiry. Raises ApiError."""
    try:
        remove(client, stack)
    except _StackNotFound as error:
        check_role(client, stack)
        click.echo(f"Note: {error}", err=True)


def remove_keeping_volumes(client: Client, stack: str) -> None:
    """Remove the stack, and name the volumes that stay. Raises ApiError."""
    copies: Copies = []
    with contextlib.suppress(ApiError):  # notes are no reason to keep the stack
        copies = fetch_volume_copies(client, stack=stack)
    own = [copy for copy in copies if copy["Stack"] == stack]
    remedy = f"To remove them with their files: shoal stack rm --volumes {stack}"
    variables = _stored_variables(client, stack)
    try:
        answer = _remove_objects(client, stack)
    except _StackNotFound as error:
        if own:
            text = f"stack {stack} not found, but its volumes: {_places(own)}. {remedy}"
            raise _StackNotFound(error.status, text) from None
        raise
    for name in answer.get("OutdatedDumps", ()):
        with contextlib.suppress(ApiError):  # it is named below, and the next removal tries again
            volume_copies.remove(client, name, stack=stack, force=True)
            click.echo(fmt.replace_control_chars(f"- remove volume {name} (an older Redis dump)"))
            own = [copy for copy in own if copy["Volume"] != name]
    if own:
        click.echo(f"Note: these volumes stay: {_places(own)}. {remedy}", err=True)
    if answer.get("KeepsVariables"):
        _note_kept(stack)
    elif not own or client.get("/shoal/whoami")["Role"] == "admin":
        # A restricted role may be unable to see variables that still exist, so it does not always
        # get this note.
        _note_deleted(variables)
    _note_others(copies, stack)


def remove_with_volumes(client: Client, stack: str, *, is_confirmed: bool, force: bool) -> None:
    """Remove what is left of the stack and of its own volumes. Raises ApiError."""
    before = fetch_volume_copies(client, stack=stack)
    if not (is_confirmed or force) and consent.has_terminal():
        _confirm([copy for copy in before if copy["Stack"] == stack], stack)
    variables = _stored_variables(client, stack)
    try:
        _remove_objects(client, stack)
    except _StackNotFound:
        is_begun = before or _remaining_tasks(client, stack)
        if not is_begun:
            raise
    wait_ended(client, stack)
    copies = client.get("/shoal/volumes", filters={"stack": [stack]})["Volumes"]
    errors, may_pass = [], False
    for name in dict.fromkeys(copy["Volume"] for copy in copies if copy["Stack"] == stack):
        its = [copy for copy in copies if copy["Volume"] == name and copy["Stack"] == stack]
        if users := sorted({service for copy in its for service in copy["Services"]}):
            click.echo(
                f"Note: volume {name} stays, as {fmt.truncated_list(users)} uses it", err=True
            )
            continue
        try:
            volume_copies.remove(client, name, stack=stack, force=True, skips_absent=force)
            if gone := [copy for copy in its if copy["NodeState"] in ("ready", "removed")]:
                click.echo(fmt.replace_control_chars(f"- remove volume {_places(gone)}"))
        except ApiError as error:
            errors.append(str(error))
            may_pass |= error.status != HTTPStatus.FORBIDDEN
    if variables and not errors:
        if _stored_variables(client, stack):  # they may be the passwords of a volume that stays
            _note_kept(stack)
        else:
            _note_deleted(variables)
    _note_others(before, stack)
    if may_pass:
        errors.append(f"not all volumes are gone; to finish: shoal stack rm --volumes {stack}")
    if errors:
        raise ApiError(HTTPStatus.CONFLICT, "\nError: ".join(errors))


def _confirm(own: Copies, stack: str) -> None:
    """Raise ApiError unless the user agrees to lose these copies."""
    if not own:
        return
    text = (
        f"This deletes the variables of {stack}, and the files of these volumes, unless other "
        f"services use them: {_places(own)}"
    )
    click.echo(fmt.replace_control_chars(text), err=True)
    if not click.confirm(f"Remove {stack} with its volumes?", err=True):
        raise ApiError(HTTPStatus.CONFLICT, f"stack {stack} and its volumes were not removed")


def _remove_objects(client: Client, stack: str) -> dict[str, Any]:
    """Remove the stack, print its objects, and return the daemon's answer.

    Raises _StackNotFound, or another ApiError.
    """
    try:
        answer = client.delete(f"/shoal/stacks/{stack}")
    except ApiError as error:
        if error.is_not_found:
            raise _StackNotFound(error.status, str(error)) from error
        raise
    show_object_changes(answer["Parts"])
    return dict(answer)


def _fetch_stored(client: Client, stack: str) -> dict[str, Any]:
    """Return what a stack stores or has left. The removal itself reports any error."""
    with contextlib.suppress(ApiError):
        return dict(client.get(f"/shoal/stacks/{stack}", inputs=True, removed=True))
    return {}


def _stored_variables(client: Client, stack: str) -> list[str]:
    """Return the names of the stack's variables; those of `stack env` first."""
    found = _fetch_stored(client, stack)
    files = (found.get("Inputs") or found.get("Leftover") or {}).get("Files", ())
    lines = [line for file in files for line in file.get("Variables", ()) if line.get("Text")]
    lines.sort(key=lambda line: (not line.get("IsPinned"), line["Name"]))
    return list(dict.fromkeys(line["Name"] for line in lines))


def _note_kept(stack: str) -> None:
    see = f"see: shoal stack env ls {stack}"
    click.echo(f"Note: the stored variables stay as long as the volumes; {see}", err=True)


def _note_deleted(variables: Sequence[str]) -> None:
    if variables:
        text = f"Note: the stored values of {fmt.truncated_list(variables, 20)} are deleted"
        click.echo(fmt.replace_control_chars(text), err=True)


def _note_others(copies: Copies, stack: str) -> None:
    if others := [copy for copy in copies if copy["Stack"] != stack]:
        click.echo(
            f"Note: these volumes stay, and are not the stack's own: {_places(others)}. To remove "
            "one: shoal volume rm --all-nodes VOLUME",
            err=True,
        )


def _places(copies: Copies) -> str:
    """Return a text such as "a (m1, m2), b (m3)"."""
    nodes: dict[str, list[str]] = {}
    for copy in copies:
        nodes.setdefault(copy["Name"], []).append(copy["Node"])
    return fmt.truncated_list(
        [f"{name} ({fmt.truncated_list(on)})" for name, on in nodes.items()], 20
    )


def wait_ended(client: Client, *stacks: str) -> None:
    """Return when the removed `stacks` have no task left on a node that is up."""

    def count() -> int:
        return sum(_remaining_tasks(client, stack) for stack in set(stacks))

    show = StatusLine()
    has_waited = False
    while left := read_from_leader(client, count):
        has_waited = True
        show.update(f"waiting for {fmt.pluralize(left, 'task')} to end")
        time.sleep(POLL_S)
    if has_waited:
        show.end("all tasks have ended")


def _remaining_tasks(client: Client, stack: str) -> int:
    """Return how many tasks of the stack are still stopping, on nodes that can report their end."""
    labelled = {"label": [f"{STACK}={stack}"]}
    tasks = client.get("/tasks", filters=labelled)
    ready = {node["ID"] for node in client.get("/nodes") if node["Status"]["State"] == "ready"}
    # Those of a deployment that has begun meanwhile would never end.
    new = {service["ID"] for service in client.get("/services", filters=labelled)}
    return sum(
        task.get("NodeID") in ready
        and task["Status"]["State"] not in GONE
        and task.get("ServiceID") not in new
        for task in tasks
    )
