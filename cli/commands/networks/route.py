"""Implements `shoal route`, for the routes of the label shoal.route."""

import click

from cli.client.client import Client
from cli.client.errors import ServicesNotReady
from cli.output import format as fmt
from cli.output.command_helpers import output_option, pass_client, quiet_option
from cli.waiting.certificates import describe_certificate
from cli.waiting.route_status import RouteJson, describe_route_options
from common.model.proxy_network import PROXY
from common.readiness_verdict import VerdictState


@click.group()
def route() -> None:
    """Show host names of services, or close them for maintenance.

    A service gets one with a label such as shoal.route=app.example.com:8000.
    """


@route.command("ls")
@quiet_option
@output_option
@pass_client
def list_routes(client: Client, quiet: bool, output: str) -> None:
    """List the routes with their services, certificates and traffic.

    REQUESTS and ERRORS (status 5xx) are those of the last 5 minutes. LATENCY is the mean time
    until a task begins its response.
    """
    found = client.get("/shoal/routes")
    texts = {one["Host"]: describe_certificate(one) for one in client.get("/shoal/certificates")}
    found = [one | {"Certificate": texts.get(one["Host"], "")} for one in found]
    rows = [
        [
            one["Name"],
            one["Service"],
            one["Port"] or "",
            one["Tasks"],
            one["Certificate"],
            *_traffic_cells(one),
            _options_cell(one),
        ]
        for one in found
    ]
    headings = (
        "ROUTE",
        "SERVICE",
        "PORT",
        "TASKS",
        "CERTIFICATE",
        "REQUESTS",
        "ERRORS",
        "LATENCY",
        "OPTIONS",
    )
    fmt.show_list(headings, rows, found, quiet=quiet, output=output, whole=True)


def _options_cell(listed: RouteJson) -> str:
    parts = [describe_route_options(listed)]
    if listed.get("IsStopped"):
        parts.insert(0, "stopped")
    if page := listed.get("MaintenancePage"):
        exception = f" except for {' '.join(page['Allow'])}" if page["Allow"] else ""
        parts.insert(0, f"in maintenance{exception}")
    return ", ".join(filter(None, parts))


def _traffic_cells(listed: RouteJson) -> tuple[object, ...]:
    """Leaders before 0.6.0 give no figures, nor does a manager without a leader."""
    traffic = listed.get("Traffic")
    if not traffic:
        return "-", "-", "-"
    if not traffic["Requests"] or listed.get("Redirect"):
        return traffic["Requests"], traffic["Errors"], "-"
    latency = f"{traffic['LatencySeconds'] * 1000:.0f}ms"
    return traffic["Requests"], traffic["Errors"], latency


@route.group()
def maintenance() -> None:
    """Show visitors a maintenance page, while the tasks run on."""


@maintenance.command("on")
@click.option(
    "--allow",
    metavar="RANGE",
    multiple=True,
    help="An address or range that still reaches the tasks, such as 203.0.113.7. Repeatable.",
)
@click.argument("host")
@pass_client
def begin_maintenance(client: Client, allow: tuple[str, ...], host: str) -> None:
    """Serve the maintenance page for HOST, with status 503.

    This lasts until `shoal route maintenance off`, also through deployments. To change the allowed
    addresses, run the command again with all of them.
    """
    if not all(text.strip(", ") for text in allow):
        raise click.BadParameter("it is empty; name an address or a range", param_hint="--allow")
    answer = client.post(_maintenance_path(host), allow=",".join(allow))
    host = answer["Host"]
    if not answer["Proxies"]:
        text = f"the maintenance of {host} is stored, but no proxy runs; see: shoal why {PROXY}"
        raise ServicesNotReady(text, VerdictState.UNVERIFIED)
    _check_confirmed(answer["Unconfirmed"], f"the maintenance of {host}")
    exception = f", except those from {', '.join(allow)}" if allow else ""
    click.echo(f"Visitors of {host} get the maintenance page{exception}.")
    if others := _other_open_hosts(client.get("/shoal/routes"), host):
        click.echo(f"Note: its services still answer at {fmt.truncated_list(others)}.")


@maintenance.command("off")
@click.argument("host")
@pass_client
def end_maintenance(client: Client, host: str) -> None:
    """Let the requests for HOST reach its tasks again."""
    answer = client.delete(_maintenance_path(host))
    # Unlike after `on`, a node that is down cannot let in a visitor who should stay out.
    down = answer.get("Down", [])
    behind = [node for node in answer["Unconfirmed"] if node not in down]
    _check_confirmed(behind, f"the end of the maintenance of {answer['Host']}")
    click.echo(f"{answer['Host']} is open to visitors.")
    if down:
        note = f"Note: nodes that are down follow when they are back: {fmt.truncated_list(down)}."
        click.echo(fmt.replace_control_chars(note))


def _maintenance_path(host: str) -> str:
    if "/" in host or not host.strip(". "):
        raise click.BadParameter(
            f"{host[:260]!r} is not a host; write one such as app.example.com", param_hint="HOST"
        )
    return f"/shoal/routes/{host}/maintenance"


def _check_confirmed(nodes: list[str], change: str) -> None:
    if nodes:
        text = (
            f"{change} is stored, but not confirmed by {fmt.truncated_list(nodes)}; a node follows "
            "as soon as it reaches the leader; see: shoal why"
        )
        raise ServicesNotReady(fmt.replace_control_chars(text), VerdictState.UNVERIFIED)


def _other_open_hosts(routes: list[RouteJson], host: str) -> list[str]:
    """Return the hosts by which visitors still reach the services of `host`."""
    services = {listed["Service"] for listed in routes if listed["Host"] == host}
    hosts = {
        listed["Host"]
        for listed in routes
        if listed["Service"] in services
        if not listed.get("Redirect") and not listed.get("MaintenancePage")
    }
    return sorted(hosts)
