"""Lists and removes the copies of volumes on all nodes, through a manager."""

import contextlib
from http import HTTPStatus
from typing import Any

import click

from cli.client.client import Client
from cli.client.errors import ApiError
from cli.output import format as fmt
from cli.output.views.local_volumes import fetch_volume_copies

_LIST = "shoal volume ls --all-nodes"
_HEADINGS = ("NAME", "NODE", "STATE", "SIZE", "CHANGED", "USED BY")


def show_copies(client: Client, filters: object, *, quiet: bool, output: str) -> None:
    """Print the copies that pass the filters. With `quiet`, print each name once."""
    only_names = quiet and output == "table"
    answer = client.get("/shoal/volumes", filters=filters, size=not only_names)
    fmt.show_warnings(answer)
    found = answer["Volumes"]
    if only_names:
        found = list({copy["Name"]: copy for copy in found}.values())
    rows = [_row(copy) for copy in found]
    fmt.show_list(_HEADINGS, rows, found, quiet=quiet, output=output, below=("USED BY", "CHANGED"))


def _row(copy: dict[str, Any]) -> tuple[str, ...]:
    size = ("" if copy["IsMeasured"] else "~") + fmt.human_size(copy["Size"])
    changed = fmt.time_since(copy["ChangedAt"] or "")
    users = (
        *copy["Services"],
        *(f"container {name}" for name in copy["Containers"]),
        *(f"({name})" for name in copy["RemovedServices"]),
    )
    return (
        copy["Name"],
        copy["Node"] + ("" if copy["NodeState"] == "ready" else f" ({copy['NodeState']})"),
        copy["State"],
        size if copy["Size"] >= 0 else "-",
        f"{changed} ago" if changed else "-",
        ", ".join(users),
    )


def remove(
    client: Client,
    name: str,
    *,
    node: str | None = None,
    stack: str | None = None,
    force: bool,
    skips_absent: bool = False,
) -> None:
    """Remove the copy on `node`, or else all copies: with `stack`, those that this stack owns.

    With `force`, a missing volume is no error. With `skips_absent`, an old copy on a node that is
    down stays, with a warning. Raises ApiError.
    """
    if "/" in name:  # it would be another route
        raise ApiError(HTTPStatus.BAD_REQUEST, f"{name} is not a volume name; see: {_LIST}")
    given = {"node": node, "all": node is None, "stack": stack, "force": force}
    given["skipAbsent"] = skips_absent
    query: dict[str, object] = {key: value for key, value in given.items() if value}
    errors, is_done = [], False
    for step in client.stream_json("DELETE", f"/shoal/volumes/{name}", query=query):
        is_done = step.get("IsDone", False)
        if "Warning" in step:
            click.echo(f"Warning: {step['Warning']}", err=True)
        errors += [step["Error"]] if "Error" in step else []
    if errors or not is_done:
        text = "; ".join(errors) or f"the removal of volume {name} was interrupted"
        raise ApiError(HTTPStatus.CONFLICT, f"{text}; repeat the command to finish")


def remove_local(client: Client, name: str, *, force: bool) -> None:
    """Remove a volume of this node. If only other nodes have it, say what to type."""
    try:
        client.call("DELETE", f"/volumes/{name}", query={"force": force}, patient=True)
    except ApiError as error:
        if error.status == HTTPStatus.NOT_FOUND and (hint := _elsewhere(client, name)):
            raise ApiError(error.status, f"no such volume on this node: {hint}") from None
        raise
    if force and (hint := _elsewhere(client, name)):  # it may have removed nothing
        click.echo(f"Note: {hint}", err=True)


def _elsewhere(client: Client, name: str) -> str:
    with contextlib.suppress(ApiError):  # a worker does not know
        found = [copy for copy in fetch_volume_copies(client, name=name) if copy["Name"] == name]
        if nodes := [copy["Node"] for copy in found]:
            where = "--all-nodes" if len(nodes) > 1 else f"--node {nodes[0]}"
            return (
                f"{name} is on {fmt.truncated_list(nodes)}; to remove it: shoal volume rm "
                f"{where} {name}"
            )
    return ""
