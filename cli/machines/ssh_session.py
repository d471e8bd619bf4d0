"""Runs commands as root on a machine, and talks to its daemon, over one connection of `ssh`."""

import contextlib
import functools
import os
import re
import shlex
import socket
import subprocess
import tempfile
from collections.abc import Callable
from pathlib import Path

from cli.client.client import TIMEOUT_S, Client
from cli.client.connection import Connection
from cli.client.errors import CliError
from cli.client.passphrases import has_terminal
from cli.client.ssh import COMMAND_OPTIONS, KEY_ADVICE, SharedSshSession, SshUrl
from cli.client.ssh_askpass import has_own_askpass

_LOGIN_S = 600.0  # the user may have to confirm a key, or to type a password
_IDLE_S = 900  # an unused connection ends by itself after this time, as after `kill -9`
_ERROR_LINES = 15
_SSH_FAILED = 255  # the exit code of ssh itself


class SshFailed(CliError):
    """The connection has failed. A command that has begun on the machine may still run."""


class SshSession:
    """An SSH connection to one machine. `run` aborts in-flight requests of `daemon_client`."""

    def __init__(
        self,
        *,
        name: str,
        destination: SshUrl,
        control: Path,
        note: Callable[[str], object] = lambda _: None,
    ) -> None:
        """`name` is the machine as the user wrote it. `control` is a free path for ssh's socket.

        `note` prints what `daemon_client` waits for.
        """
        self.name = name
        self.destination = destination
        self.host = destination.host
        self.user = ""
        self.ssh_port = ""  # the port of sshd, as the machine sees it
        self.note = note
        self._control = control
        self._sudo: tuple[str, ...] = ()
        self._password = b""  # with its line end; sudo reads it before the command's own input
        self._is_closed = False
        self._dial_stdio = SharedSshSession(self)

    @property
    def has_passwordless_sudo(self) -> bool:
        """Whether the user is not root, but becomes root without a password."""
        return bool(self._sudo) and not self._password

    def open(self, ask_password: Callable[[str], str]) -> None:
        """Log in, and find the way to become root. ssh may ask questions. Raises CliError."""
        who = 'echo; echo "$(id -u) $(id -un) $SSH_CONNECTION"'
        try:
            said = self._run(self._ssh(shlex.join(["sh", "-c", who]), may_ask=True), b"", _LOGIN_S)
            words = said.splitlines()[-1].split() if said.strip() else []
            if len(words) < 2 or not words[0].isdecimal():  # as from a key with a forced command
                raise CliError(f"{self.name}: this user cannot run commands: {said.strip()[:200]}")
        except CliError as error:
            raise CliError(f"{error}{login_error_hint(self.name, str(error))}") from error
        self.user, self.ssh_port = words[1], words[5] if len(words) > 5 else "22"
        if words[0] == "0":
            return
        if not self.run("command -v sudo || true"):
            raise CliError(f"{self.name}: {self.user} is not root, and sudo is missing; use root")
        # With -k, sudo either always or never reads a password, so it never takes other input.
        self._sudo = ("sudo", "-k", "-n")
        try:
            self.run("true")
        except CliError:
            password = ask_password(f"{self.name}: password of {self.user} for sudo")
            self._sudo, self._password = ("sudo", "-k", "-S", "-p", ""), f"{password}\n".encode()
            self.run("true")

    def run(self, script: str, *arguments: str, data: bytes = b"", deadline_s: float = 120) -> str:
        """Run a shell script as root with the input `data`. Return its output. Raises CliError."""
        self._dial_stdio.disconnect()  # sshd's MaxSessions may be 1
        return self._run(self._as_root(script, *arguments), self._password + data, deadline_s)

    def command(self) -> list[str]:
        """Return the ssh command whose standard input and output are connected to the daemon."""
        return self._as_root("exec shoal system dial-stdio")

    def first_input(self) -> bytes:
        return self._password

    @functools.cached_property
    def daemon_client(self) -> Client:
        """A client of the machine's daemon. Tokens in its requests are in no command line."""
        return _Daemon(self, self._dial_stdio)

    def remote_ip(self) -> str:
        """Return the IPv4 address to which ssh connects, or "" if this computer does not know."""
        settings = self._run(
            ["ssh", "-G", *self.destination.login_arguments()], b"", 30
        ).splitlines()
        host = next((line.split()[1] for line in settings if line.startswith("hostname ")), "")
        try:
            return socket.gethostbyname(host)
        except (OSError, UnicodeError):
            return ""

    def close(self) -> None:
        """End the connection, and the commands of all threads that use it."""
        self._is_closed = True
        if self._control.exists():
            end = [
                "ssh",
                "-S",
                str(self._control),
                "-O",
                "exit",
                *self.destination.login_arguments(),
            ]
            with contextlib.suppress(CliError):
                self._run(end, b"", 10)

    def require_open(self) -> None:
        if self._is_closed:
            raise CliError(f"{self.name}: the connection is closed")

    def _as_root(self, script: str, *arguments: str) -> list[str]:
        # Always sh: for another program, sudo may want no password, and would pass it on as input.
        script = f"export LC_ALL=C PATH=$PATH:/usr/sbin:/sbin; {script}"
        return self._ssh(shlex.join([*self._sudo, "sh", "-c", script, "sh", *arguments]))

    def _ssh(self, remote: str, *, may_ask: bool = False) -> list[str]:
        self.require_open()
        options = ["ConnectTimeout=30", "ServerAliveInterval=15", f"ControlPath={self._control}"]
        options += ["ClearAllForwardings=yes"]
        if may_ask:
            options += ["ControlMaster=yes", f"ControlPersist={_IDLE_S}"]
            if not has_terminal() and not has_own_askpass(os.environ):
                options += ["PasswordAuthentication=no"]  # ssh would send empty passwords
        else:
            options += ["ControlMaster=no", "BatchMode=yes"]
        return [
            "ssh",
            *COMMAND_OPTIONS,
            *(f"-o{one}" for one in options),
            *self.destination.login_arguments(),
            remote,
        ]

    def _run(self, command: list[str], data: bytes, deadline_s: float) -> str:
        # Not a pipe: the process of ssh that keeps the connection may hold it open.
        with tempfile.TemporaryFile() as errors:
            try:
                done = subprocess.run(
                    command, input=data, stdout=subprocess.PIPE, stderr=errors, timeout=deadline_s
                )
            except subprocess.TimeoutExpired as error:
                raise CliError(f"{self.name}: no answer within {deadline_s:g} s") from error
            except OSError as error:
                raise CliError(f"cannot run ssh: {error.strerror}; install it") from error
            if done.returncode:
                errors.seek(0)
                # A forced command, such as cloud-init's for root, explains itself on stdout.
                both = (done.stdout + b"\n" + errors.read()).decode(errors="replace")
                lines = [line for line in both.splitlines() if line.strip()]
                said = "\n  ".join(lines[-_ERROR_LINES:]) or f"exit code {done.returncode}"
                kind = SshFailed if done.returncode == _SSH_FAILED else CliError
                raise kind(f"{self.name}: {said}")
        return done.stdout.decode(errors="replace")


def login_error_hint(name: str, said: str) -> str:
    """Return a further line for the error `said` of a login to the machine `name`, or ""."""
    if user := re.search(r'login as the user "([\w.-]+)"', said):
        return f"\n  Write {user[1]}@{name.rpartition('@')[2]}, also in SHOAL_HOST."
    if "Permission denied (" in said:
        return f"\n  {KEY_ADVICE}"
    if "Password change required" in said:
        return "\n  Log in once with ssh, and set a new password."
    if re.search("Connection (refused|reset|closed)|System is booting", said):
        return "\n  If the machine has just started, or limits logins, try again in a minute."
    return ""


class _Daemon(Client):
    """Multiplexes requests over one `dial-stdio`: a process per poll overloads a slow node."""

    def __init__(self, login: SshSession, dial_stdio: SharedSshSession) -> None:
        super().__init__(f"ssh://{login.name}", login.note)
        self._shared_login = dial_stdio
        self._login = login

    def connection(self, timeout_s: float | None = TIMEOUT_S) -> Connection:
        self._login.require_open()  # if ssh's ControlMaster has died, `close` ends no session
        return super().connection(timeout_s)
