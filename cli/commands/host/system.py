"""Implements `shoal events` and `shoal system`."""

import json
import time
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any

import click

from cli.client.client import Client
from cli.client.errors import MalformedResponse
from cli.client.reconnect import stream_with_reconnect
from cli.commands.lazy_loading import LazyCommands
from cli.flags import flag_types
from cli.output import format as fmt
from cli.output.closed_stdio import exit_on_broken_pipe
from cli.output.command_helpers import filter_option, pass_client, text_format_option
from cli.output.logs import parse_timestamp
from cli.output.timestamps import parse_api_time


@click.command()
@click.option(
    "--since",
    default="",
    metavar="TIME|DURATION",
    help="Show events since this time, or within this last duration: 2024-05-01T10:00:00 or 10m.",
)
@click.option(
    "--until",
    default="",
    metavar="TIME|DURATION",
    help="Show only events before this time, or older than this duration: 2024-05-01T10:00:00 or "
    "10m (default: keep waiting for events).",
)
@text_format_option()
@filter_option
@pass_client
def events(client: Client, since: str, until: str, output: str, wanted: tuple[str, ...]) -> None:
    """Show events of the cluster and this node as they happen."""
    query: dict[str, object] = {
        "since": parse_timestamp(since, "--since"),
        "until": parse_timestamp(until, "--until"),
        "filters": flag_types.parse_filters(wanted),
    }
    exit_on_broken_pipe()
    for event in _events(client, query):
        if output != "text":
            fmt.show_object(event, output)
            continue
        actor = event["Actor"]
        attributes = fmt.replace_control_chars(fmt.format_labels(actor["Attributes"])).replace(
            ",", ", "
        )
        moment_text = parse_api_time(event["timeNano"] / 1_000_000_000)
        assert moment_text is not None
        click.echo(
            f"{moment_text.isoformat()} {event['Type']} "
            f"{fmt.replace_control_chars(event['Action'])} "
            f"{actor['ID']} "
            f"({attributes})"
        )


def _events(client: Client, query: dict[str, object]) -> Iterator[dict[str, Any]]:
    """Yield events. Each manager has those of the cluster, so another one can take over."""
    if len(client.hosts) == 1:
        return client.stream_json("GET", "/events", query=query)
    recent = deque[dict[str, Any]](maxlen=100)

    def read(lines: Iterable[bytes], shown: list[dict[str, Any]]) -> Iterator[dict[str, Any]]:
        for event in map(json.loads, filter(bytes.strip, lines)):
            query["since"] = "{}.{:09}".format(*divmod(event["timeNano"] + 1, fmt.SECOND_NS))
            if not any(_is_same(event, earlier) for earlier in shown):
                recent.append(event)
                yield event
        if not query["until"]:
            raise MalformedResponse("the daemon has stopped")

    def connect() -> Iterator[dict[str, Any]]:
        response = client.open("GET", "/events", query=query)
        response.disable_timeout()
        query["since"] = query["since"] or f"{time.time():.6f}"
        return read(response, [*recent])

    return stream_with_reconnect(client, "the stream of events", connect)


def _is_same(event: dict[str, Any], other: dict[str, Any]) -> bool:
    """Whether two managers report one change. Each gives the time at which it learned of it."""
    is_near = abs(event["timeNano"] - other["timeNano"]) < fmt.SECOND_NS
    return is_near and all(event[key] == other[key] for key in ("Action", "Actor"))


# Each command through ssh:// waits for the start of dial-stdio, so it imports none of the others.
_PLACES = {
    "df": "containers.container_stats",
    "dial-stdio": "host.dial_stdio:dial_stdio",
    "events": "host.system",
    "info": "host.info",
    "prune": "host.prune:system",
    "report": "host.report",
}


@click.group(commands=LazyCommands("system", _PLACES))
def system() -> None:
    """Show this node's state, clean up its disk, report a bug."""
