"""Implements `shoal console`, which shows the cluster in a web browser."""

import asyncio
import contextlib
import os
import signal
import sys
import webbrowser

import click
from aiohttp import web

from cli.client.client import Client
from cli.client.errors import CliError
from cli.console.daemon_client import DaemonClient
from cli.console.server import PAGE, ConsoleServer
from cli.console.socket_proxy import proxy_daemon_socket
from cli.output.command_helpers import pass_client
from common.asyncio_tasks import read_in_thread


@click.command()
@click.option(
    "-p",
    "--port",
    type=click.IntRange(0, 65535),
    default=0,
    metavar="PORT",
    help="Port of this machine for the console (default: a free one).",
)
@click.option(
    "--open/--no-open",
    "open_it",
    default=True,
    help="Whether to open the browser (default: yes, where there is a screen).",
)
@pass_client
def console(client: Client, port: int, open_it: bool) -> None:
    """Show the cluster in your web browser.

    Prints a link that works once, and serves the page until you press Ctrl-C. The page uses the
    same connection to the daemon as the command line, and has the same privileges. Only this
    machine can open the page. For a cluster elsewhere, run it on your own computer:

    shoal -H ssh://USER@MANAGER console
    """
    if refusal := client.release_refusal():
        raise CliError(refusal)
    _check_role(client)
    if not (PAGE / "index.html").is_file():
        raise CliError(
            "the console's page is not part of this installation: install Node.js 26, and then "
            "Shoal again; in a checkout, run `make console`"
        )
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(_serve(client, port, open_it))


def _check_role(client: Client) -> None:
    """Raise CliError if the daemon refuses the user's certificate, or its role is too low."""
    caller = client.get("/shoal/whoami")
    if caller["Role"] == "discover":
        raise CliError(f"the console needs the role view, but {caller['Name']} has only discover")


async def _serve(client: Client, port: int, open_it: bool) -> None:
    """Serve the console until the process gets a signal to end."""
    ended = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, ended.set)
    is_local = client.host.startswith("unix://")
    daemon = contextlib.nullcontext(client.host) if is_local else proxy_daemon_socket(client)
    async with daemon as host, DaemonClient(host) as upstream:
        server = ConsoleServer(client, upstream, PAGE)
        runner = web.AppRunner(server.app(), access_log=None, shutdown_timeout=0.5)
        await runner.setup()
        try:
            site = web.TCPSite(runner, "127.0.0.1", port)
            try:
                await site.start()
            except OSError as error:
                why = os.strerror(error.errno).lower() if error.errno else str(error)
                raise CliError(f"cannot use port {port}: {why}; choose another --port") from error
            used = runner.addresses[0][1]
            link = f"http://127.0.0.1:{used}/#key={server.key}"
            click.echo(
                f"Open this link; it works once:\n  {link}\nPress Ctrl-C to end the console."
            )
            if open_it and _has_screen():
                await read_in_thread(webbrowser.open, link)
            await ended.wait()
        finally:
            await runner.cleanup()


def _has_screen() -> bool:
    is_mac = sys.platform == "darwin"
    return is_mac or bool(os.environ.get("DISPLAY") or os.environ.get("WAYLAND_DISPLAY"))
