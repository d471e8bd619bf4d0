"""Implements `shoal node`, which manages the machines of the cluster."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Container
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, TypeVar

import click

from cli.client.client import Client
from cli.client.errors import ApiError, CliError
from cli.client.status_reasons import node_reason_code
from cli.commands.cluster import drain_moves
from cli.commands.lazy_loading import LazyCommands
from cli.flags import flag_types
from cli.flags.flag_types import DURATION
from cli.output import format as fmt
from cli.output.command_helpers import (
    for_each_ref,
    inspect_each,
    list_options,
    pass_client,
    pretty_option,
    template_option,
)
from cli.output.views.dry_run_plan import dry_run_option, show_plan, show_plan_warnings
from cli.output.views.inspect_pretty import pretty_node
from cli.output.views.local_volumes import note_remaining_volumes, show_remaining_volumes
from cli.output.views.tasks import show_tasks, task_list_options
from cli.waiting.drain import wait_drained
from common.node_label_typos import find_label_typos
from common.reason_codes import Reason
from common.release_versions import is_compatible, release_in_engine_version

if TYPE_CHECKING:
    from cli.client.api_types import ListedNode, Node

T = TypeVar("T")

_ATTEMPTS = 10  # of a change; each failed one means that another has succeeded


@click.group(
    commands=LazyCommands(
        "node",
        {
            "add": "cluster.node_add",
            "recover": "cluster.node_recover",
            "upgrade": "cluster.node_upgrade",
            "rebalance": "services.rebalance:rebalance_nodes",
        },
    )
)
def node() -> None:
    """Show and change the nodes of the cluster."""


@node.command("ls")
@list_options
@pass_client
def list_nodes(client: Client, wanted: tuple[str, ...], quiet: bool, output: str) -> None:
    """List the nodes of the cluster.

    The node that `shoal` is connected to is marked with *.
    """
    swarm = client.get("/info")["Swarm"]
    here, trusted = swarm["NodeID"], (swarm.get("Cluster") or {}).get("TLSInfo")
    nodes = [
        item | {"Self": item["ID"] == here, "TLSStatus": _tls_status(item, trusted)}
        for item in client.get("/nodes", filters=flag_types.parse_filters(wanted))
    ]
    nodes.sort(key=lambda item: (_hostname(item), item["ID"]))
    rows = [_row(item, mark=output == "table" and not quiet) for item in nodes]
    headings = ("ID", "HOSTNAME", "STATUS", "AVAILABILITY", "MANAGER STATUS", "ENGINE VERSION")
    fmt.show_list(headings, rows, nodes, quiet=quiet, output=output)
    if output == "table" and not quiet:
        for item in nodes:
            if node_reason_code(item) in (Reason.DISK_FULL, Reason.MANAGER_PAUSED):
                click.echo(f"Warning: {_hostname(item)} has a full disk; see: shoal why", err=True)
            _warn_if_refused(item)


def _warn_if_refused(item: Node) -> None:
    """Print the status of a node that is not ready, and whose last known release is too distant."""
    engine = (item.get("Description") or {}).get("Engine") or {}
    release = release_in_engine_version(engine.get("EngineVersion", ""))
    message = item["Status"].get("Message")
    if item["Status"]["State"] != "ready" and message and release and not is_compatible(release):
        click.echo(f"Warning: {_hostname(item)}: {message}", err=True)


@node.command()
@template_option
@pretty_option
@click.argument("nodes", nargs=-1, required=True)
@pass_client
def inspect(client: Client, output: str, pretty: bool, nodes: tuple[str, ...]) -> None:
    """Show all details of nodes.

    `self` is the node that `shoal` is connected to.
    """
    inspect_each(nodes, lambda ref: _find(client, ref), output, pretty_node if pretty else None)


@node.command()
@click.option(
    "--availability",
    type=click.Choice(["active", "pause", "drain"]),
    help=(
        "Whether the node gets tasks: yes (active), no new ones (pause), or none at all (drain)."
    ),
)
@click.option(
    "--role", type=click.Choice(["worker", "manager"]), help="Make the node a worker or a manager."
)
@click.option(
    "--label-add",
    multiple=True,
    metavar="NAME=VALUE",
    help="Set a label of the node; placement constraints can use it.",
)
@click.option("--label-rm", multiple=True, metavar="NAME", help="Remove a label of the node.")
@dry_run_option
@click.argument("ref", metavar="NODE")
@pass_client
def update(
    client: Client,
    availability: str | None,
    role: str | None,
    label_add: tuple[str, ...],
    label_rm: tuple[str, ...],
    dry_run: str | None,
    ref: str,
) -> None:
    """Change a node's availability, role or labels."""
    added = flag_types.parse_key_values(label_add, "--label-add")
    for slip in find_label_typos(added):
        meant = shlex.join(["shoal", "node", "update", *slip.fix_flags, ref])
        click.echo(f"Warning: {slip.text}. To correct it: {meant}", err=True)

    def change(found: Node) -> None:
        spec = found["Spec"]
        labels = spec.setdefault("Labels", {})
        for name in label_rm:
            if labels.pop(name, None) is None:
                raise CliError(f"node {ref} has no label {name}")
        labels |= added
        spec |= {"Availability": availability} if availability else {}
        spec |= {"Role": role} if role else {}
        if dry_run:
            _show_plan(client, found, spec, dry_run)
        else:
            _apply(client, found, spec, drains=availability == "drain")

    _with_newest(client, _find(client, ref), change)
    if not dry_run:
        click.echo(ref)


@node.command()
@click.option("--wait", is_flag=True, help="Wait until the tasks run on other nodes.")
@click.option(
    "--move-volumes",
    is_flag=True,
    help="First move the volumes of the services that run only on NODE; each of them stops while "
    "its files are copied. Implies --wait.",
)
@click.option(
    "--timeout",
    type=DURATION,
    help="With --wait: stop waiting after this time, with exit code 1, while the tasks continue "
    "to move (default: no limit).",
)
@dry_run_option
@click.argument("ref", metavar="NODE")
@pass_client
def drain(
    client: Client,
    wait: bool,
    move_volumes: bool,
    timeout: int | None,
    dry_run: str | None,
    ref: str,
) -> None:
    """Move the tasks of NODE to other nodes, and place none on it.

    A task that may run twice stops once its successor runs. Running jobs finish first. The proxy
    stays, so routes keep answering at NODE.

    Without --move-volumes, volumes stay on NODE. Warnings then name the services that will wait for
    them or start without them, and the moves that end the wait.
    """
    found = _find(client, ref)
    drained = {"Availability": "drain"}
    moves = None
    if move_volumes:
        moves = drain_moves.fetch_checked(client, found["ID"])
        if not dry_run:  # before the drain, so that each service runs until its own move
            drain_moves.carry_out(client, moves, found["ID"])
        found = _find(client, found["ID"])
    if dry_run:
        _show_plan(client, found, found["Spec"] | drained, dry_run, moves)
        return
    waiting = _change(client, found, drained)
    moved = {name for move in moves or () for name in move["Volumes"]}
    _explain_volumes(client, found, has_waiting=bool(waiting), moved=moved)
    click.echo(ref)
    if wait or move_volumes:
        timeout_s = None if timeout is None else timeout / 1e9
        wait_drained(client, found["ID"], timeout_s, waiting=waiting)


@node.command()
@click.argument("nodes", nargs=-1, required=True)
@pass_client
def activate(client: Client, nodes: tuple[str, ...]) -> None:
    """Allow tasks on nodes again, for example after a drain."""

    def activate_one(found: Node) -> None:
        spec = found["Spec"] | {"Availability": "active"}
        client.post(f"/nodes/{found['ID']}/update", spec, version=found["Version"]["Index"])

    for_each_ref(nodes, lambda ref: _with_newest(client, _find(client, ref), activate_one))


@node.command()
@click.argument("nodes", nargs=-1, required=True)
@pass_client
def promote(client: Client, nodes: tuple[str, ...]) -> None:
    """Turn workers into managers."""
    for_each_ref(
        nodes,
        lambda ref: _change(client, _find(client, ref), {"Role": "manager"}),
        say="Node {ref} promoted to a manager in the swarm.",
    )


@node.command()
@click.argument("nodes", nargs=-1, required=True)
@pass_client
def demote(client: Client, nodes: tuple[str, ...]) -> None:
    """Turn managers into workers."""
    remaining = 0

    def demote_one(ref: str) -> None:
        nonlocal remaining
        # Ask first, because the daemon that answers may be the one that is demoted.
        listed = client.get("/nodes")
        leaving = _find(client, ref)
        _change(client, leaving, {"Role": "worker"})
        others = [item for item in listed if item["ID"] != leaving["ID"]]
        remaining = sum(item["Spec"].get("Role") == "manager" for item in others)

    for_each_ref(
        nodes,
        demote_one,
        say="Manager {ref} demoted in the swarm.",
    )
    if remaining == 2:
        click.echo(
            "Warning: two managers are left, and if either one fails, nothing can be changed. "
            "It takes three to tolerate a failure.",
            err=True,
        )


@node.command("rm")
@click.option("-f", "--force", is_flag=True, help="Remove the node even if it is not down.")
@click.argument("nodes", nargs=-1, required=True)
@pass_client
def remove(client: Client, force: bool, nodes: tuple[str, ...]) -> None:
    """Remove nodes from the cluster, if they are down.

    After you have removed a former manager, run `shoal swarm ca --rotate`.
    """

    def remove_one(ref: str) -> None:
        fmt.show_warnings(client.delete(f"/nodes/{_find(client, ref)['ID']}", force=force) or {})

    for_each_ref(nodes, remove_one)


@node.command()
@task_list_options
@click.argument("nodes", nargs=-1)
@pass_client
def ps(client: Client, /, wanted: tuple[str, ...], nodes: tuple[str, ...], **choices: Any) -> None:
    """List the tasks on nodes (default: this node)."""
    filters = flag_types.parse_filters(wanted) or {}
    filters["node"] = [_find(client, ref)["ID"] for ref in nodes or ("self",)]
    tasks = client.get("/tasks", filters=filters)
    show_tasks(client, tasks, **choices)


def _find(client: Client, ref: str) -> Any:
    if ref == "self":
        ref = client.get("/info")["Swarm"]["NodeID"]
        if not ref:
            raise CliError("this node is not part of a cluster; run: shoal swarm init")
    return client.get(f"/nodes/{ref}")


def _show_plan(
    client: Client,
    found: Node,
    spec: dict[str, Any],
    output: str,
    moves: list[drain_moves.DrainMove] | None = None,
) -> None:
    """Show how the node's new spec would affect tasks.

    If the spec drains the node, also show which volumes would stay on it. `moves` are those of
    --move-volumes.
    """
    path, version = f"/nodes/{found['ID']}/update", found["Version"]["Index"]
    plan = client.post(path, spec, version=version, dryRun=True)
    if spec["Availability"] != "drain":
        show_plan(plan, output)
        return
    name = _hostname(found) or found["ID"]
    try:
        volumes = client.get(f"/shoal/nodes/{found['ID']}/volumes")
    except CliError as error:  # for example, the node is down; show the plan without its volumes
        show_plan(plan, output)
        click.echo(f"Warning: the local volumes of {name} are unknown: {error}", err=True)
        return
    planned = moves or (drain_moves.fetch_advice(client, found["ID"]) if volumes else [])
    if output == "json":
        show_plan(plan | {"LocalVolumes": volumes, "VolumeMoves": planned}, output)
    elif moves:
        drain_moves.show_planned(moves)
        show_plan(plan, output)
    else:
        show_plan(plan, output)
        show_remaining_volumes(volumes, name, planned)


def _with_newest(client: Client, found: Node, change: Callable[[Node], T]) -> T:
    """Call `change` with the node, and again if somebody else has changed it meanwhile."""
    for _ in range(_ATTEMPTS - 1):
        try:
            return change(found)
        except ApiError as error:
            if error.reason is not Reason.OUT_OF_SEQUENCE:
                raise
        found = _find(client, found["ID"])
    return change(found)


def _change(client: Client, found: Node, fields: dict[str, str]) -> set[str]:
    """Change these `fields` of the node's spec. Return the services that will wait."""
    return _with_newest(client, found, lambda node: _apply(client, node, node["Spec"] | fields))


def _apply(client: Client, found: Node, spec: dict[str, Any], *, drains: bool = False) -> set[str]:
    """Warn as a dry run would, then store the node's spec. Return the services that will wait."""
    path, version = f"/nodes/{found['ID']}/update", found["Version"]["Index"]
    waiting: set[str] = set()
    try:
        waiting = show_plan_warnings(client.post(path, spec, version=version, dryRun=True))
    except ApiError as error:
        if error.status < HTTPStatus.INTERNAL_SERVER_ERROR:
            raise
        # The change itself may still work, and may be urgent.
        click.echo(f"Warning: the effect on tasks is unknown: {error}", err=True)
    client.post(path, spec, version=version)
    if drains:  # only now, so that planning the moves does not delay an urgent drain
        _explain_volumes(client, found, has_waiting=bool(waiting))
    return waiting


def _explain_volumes(
    client: Client, found: Node, *, has_waiting: bool, moved: Container[str] = ()
) -> None:
    name = _hostname(found) or found["ID"]
    moves = drain_moves.fetch_advice(client, found["ID"]) if has_waiting else []
    try:
        note_remaining_volumes(client, found["ID"], name, with_remedy=not moves, moved=moved)
    except CliError as error:
        click.echo(f"Warning: the local volumes of {name} are unknown: {error}", err=True)
    if moves:
        drain_moves.advise(moves, name)


def _hostname(item: Node) -> str:
    return str(item.get("Description", {}).get("Hostname", ""))


def _tls_status(item: Node, trusted: Any) -> str:
    """Return "Ready" if the node uses the cluster's current root certificate.

    Otherwise, return "Needs Rotation", or "Unknown" if the node has not reported its certificate.
    """
    found = item.get("Description", {}).get("TLSInfo")
    return "Unknown" if not found else "Ready" if found == trusted else "Needs Rotation"


def _row(item: ListedNode, *, mark: bool) -> tuple[str, ...]:
    manager = item.get("ManagerStatus") or {}
    status = (
        "Leader" if manager.get("Leader") else fmt.capitalize_state(manager.get("Reachability", ""))
    )
    return (
        item["ID"] + (" *" if mark and item["Self"] else ""),
        _hostname(item),
        fmt.capitalize_state(item["Status"]["State"]),
        fmt.capitalize_state(item["Spec"]["Availability"]),
        status,
        release_in_engine_version(
            item.get("Description", {}).get("Engine", {}).get("EngineVersion", "")
        ),
    )
