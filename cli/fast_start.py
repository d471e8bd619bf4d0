"""Starts both ends of a connection through ssh before click is imported, to shorten deployments.

Only the plainest command lines are recognised. All others are left to `cli.main`, which also
reports a host that is invalid or cannot be reached.
"""

import contextlib
import socket
import sys

from cli.client.base_error import CliError
from cli.client.hosts import default_host, explain_stopped_daemon, split_hosts


def start_connection(arguments: list[str]) -> None:
    """Begin the login of `stack deploy`, or run `system dial-stdio` and exit."""
    if None in (sys.stdin, sys.stdout, sys.stderr):  # a socket would get that descriptor
        return
    match arguments:
        case ["-H" | "--host", address, *words]:
            pass
        case words:
            address = ""
    is_deploy = words[:2] == ["stack", "deploy"] and {"-h", "--help"}.isdisjoint(words)
    if not is_deploy and words != ["system", "dial-stdio"]:
        return
    with contextlib.suppress(CliError):
        host, *others = split_hosts(address or default_host()[0])
        if is_deploy and host.startswith("ssh://"):
            from cli.client import early_login

            early_login.start(host)
        elif not is_deploy and host.startswith("unix://") and not others:
            _dial_stdio(host)


def _dial_stdio(host: str) -> None:
    from cli.client.stdio_relay import relay_stdio

    try:
        relay_stdio(lambda: _dial(host))
    except BrokenPipeError:
        pass  # the client has gone
    except OSError as error:
        sys.exit(f"Error: {error.strerror or error}")
    except KeyboardInterrupt:
        sys.exit(130)
    sys.exit(0)


def _dial(host: str) -> socket.socket:
    """Connect to the daemon at unix://PATH. Raises CliError.

    It imports nothing, because the daemon may be down for an upgrade that has replaced the modules.
    """
    try:
        with socket.socket(socket.AF_UNIX) as daemon:
            daemon.setblocking(False)  # or a frozen daemon's full backlog would block it for good
            daemon.connect(host.removeprefix("unix://"))
            daemon.setblocking(True)
            return daemon.dup()
    except OSError as error:
        raise CliError(explain_stopped_daemon(host, error)) from error
