"""Implements `shoal stack port-forward`, a tunnel from this machine to a port of a task."""

import contextlib
import re
import socket
import struct
import threading
from collections.abc import Callable
from functools import partial

import click

from cli.client.client import Client
from cli.client.connection import PIECE
from cli.client.errors import CliError, MalformedResponse
from cli.client.exec_stream import ExecStream
from cli.commands.stacks.stack_cp import create_transfer
from cli.commands.stacks.stack_exec import resolve_service
from cli.output.command_helpers import pass_client

# Further connections wait. A node serves 64 commands and transfers, and backups need some, too.
CONNECTIONS_MAX = 32


@click.command("port-forward")
@click.argument("stack")
@click.argument("service", metavar="SERVICE[.SLOT|.NODE]")
@click.argument("ports", metavar="[LOCAL:]PORT")
@pass_client
def port_forward(client: Client, stack: str, service: str, ports: str) -> None:
    """Forward a local port to a port of a service.

    Listens on 127.0.0.1:LOCAL (default: PORT; 0: a free port) until you press Ctrl-C. Each TCP
    connection goes to the service's first running task, which need not publish PORT.
    """
    local, port = parse_ports(ports)
    ref = resolve_service(client, stack, service)
    create = partial(create_transfer, client, ref, "port-forward", port=port)
    try:
        server = socket.create_server(("127.0.0.1", local))
    except OSError as error:
        reason = str(error.strerror).partition(" (")[0]
        raise CliError(
            f"cannot listen on 127.0.0.1:{local}: {reason}; for a free port, write 0:{port}"
        ) from error
    slots = threading.Semaphore(CONNECTIONS_MAX)
    with server:
        create()  # a refusal should come now, and not with the first connection
        address = f"127.0.0.1:{server.getsockname()[1]}"
        with contextlib.suppress(KeyboardInterrupt):
            click.echo(f"Forwarding {address} to port {port} of {ref}; press Ctrl-C to stop")
            while slots.acquire():
                arguments = server.accept()[0], lambda: ExecStream(client, create()), slots
                threading.Thread(target=_serve, args=arguments, daemon=True).start()


def parse_ports(text: str) -> tuple[int, int]:
    """Return the local and the remote port in [LOCAL:]PORT. Raises BadParameter."""
    if found := re.fullmatch(r"(?:([0-9]{1,5}):)?([0-9]{1,5})", text):
        local, port = int(found[1] or found[2]), int(found[2])
        if port and max(local, port) < 65536:
            return local, port
    raise click.BadParameter(
        f"{text!r}: write TCP ports up to 65535, such as 5432 or 15432:5432",
        param_hint="[LOCAL:]PORT",
    )


def _serve(
    local: socket.socket, connect: Callable[[], ExecStream], slots: threading.Semaphore
) -> None:
    try:
        with local, contextlib.suppress(OSError):  # the local program has gone
            local.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            try:
                with contextlib.closing(connect()) as stream:
                    _relay(local, stream)
            except (CliError, MalformedResponse) as error:
                click.echo(f"Warning: a connection has failed: {error}", err=True)
                # A reset keeps the program from taking a part of an answer for the whole.
                local.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    finally:
        slots.release()


def _relay(local: socket.socket, stream: ExecStream) -> None:
    def send() -> None:
        with contextlib.suppress(OSError):
            while data := local.recv(PIECE):
                stream.sock.sendall(data)
        with contextlib.suppress(OSError):
            stream.sock.shutdown(socket.SHUT_WR)

    sender = threading.Thread(target=send, daemon=True)
    sender.start()
    try:
        while data := stream.read():
            local.sendall(data)
    finally:
        for sock, how in ((local, socket.SHUT_RD), (stream.sock, socket.SHUT_RDWR)):
            with contextlib.suppress(OSError):
                sock.shutdown(how)
        sender.join()
