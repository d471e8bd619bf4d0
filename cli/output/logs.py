"""Defines the options of all commands that print logs, and prints the logs of containers."""

import datetime as dt
import re
from collections.abc import Iterator

import click

from cli.client.client import Client
from cli.client.connection import Response
from cli.client.errors import CliError
from cli.client.terminal import CHUNK, OutputPrinter
from cli.flags.flag_types import DURATION
from cli.flags.option_groups import combine_options

# The options of every command that prints logs.
log_options = combine_options(
    click.option(
        "-f", "--follow", is_flag=True, help="Keep printing new lines, until you press Ctrl-C."
    ),
    click.option(
        "-n",
        "--tail",
        default="all",
        metavar="LINES",
        help=(
            "Print only this number of lines from the end, for each task or container "
            "(default: all)."
        ),
    ),
    click.option("-t", "--timestamps", is_flag=True, help="Print the time before each line."),
    click.option(
        "--since",
        default="",
        metavar="TIME|DURATION",
        help=(
            "Print only lines since this time, or within this last duration: "
            "2024-05-01T10:00:00 or 10m."
        ),
    ),
    click.option(
        "--until",
        default="",
        metavar="TIME|DURATION",
        help=(
            "Print only lines before this time, or older than this duration: "
            "2024-05-01T10:00:00 or 10m."
        ),
    ),
)


def read_log_frames(response: Response) -> Iterator[tuple[int, bytes]]:
    """Yield the stream (1 or 2) and the bytes of each frame of a log, as Docker's API sends it.

    Raises CliError for a frame of stream 3, which contains the error that cut off the log.
    """
    while len(head := response.read(8)) == 8:
        data = response.read(int.from_bytes(head[4:], "big"))
        if head[0] == 3:
            raise CliError(data.decode(errors="replace"))
        yield head[0], data


def show_container_logs(client: Client, ref: str, *, tty: bool, query: dict[str, object]) -> None:
    """Print a container's log. What the container wrote to stderr is printed to stderr."""
    response = client.open("GET", f"/containers/{ref}/logs", query=query)
    response.disable_timeout()
    output = OutputPrinter(tty)
    while data := response.read1(CHUNK):
        output.feed(data)


def parse_timestamp(text: str, flag: str) -> str | None:
    """Return the time in `text` as seconds since 1970, or None if `text` is empty.

    A duration such as 10m means the time that long ago. Raises BadParameter for any other text.
    """
    if not text:
        return None
    try:
        return str(dt.datetime.fromisoformat(text).astimezone(dt.UTC).timestamp())
    except ValueError:
        pass
    if re.fullmatch(r"\d{9,}(\.\d+)?", text) or (text, flag) == ("0", "--since"):
        return text
    try:
        before = DURATION.convert(text, None, None) / 1_000_000_000
    except click.BadParameter as error:
        raise click.BadParameter(
            f"{text!r} is neither a time (2024-05-01T10:00:00) nor a duration (10m)",
            param_hint=flag,
        ) from error
    return f"{dt.datetime.now(dt.UTC).timestamp() - before:.6f}"
