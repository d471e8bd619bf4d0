"""Chooses one of several managers, as in SHOAL_HOST=ssh://m1,ssh://m2,ssh://m3.

The choice is made once, by pings, before the command's first request. So all answers of a command
come from one node. Only commands that follow something, or wait for a leader, choose again, and
they repeat only idempotent requests.
"""

import contextlib
import functools
import queue
import re
import threading
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING

from cli.client.client import TIMEOUT_S, Client
from cli.client.connection import Connection
from cli.client.errors import ApiError, CliError, MalformedResponse
from cli.client.passphrases import PASSPHRASES
from cli.client.watchdog import Watchdog

if TYPE_CHECKING:
    import ssl

HEAD_START_S = 3.0  # then the next manager is asked, too
LAST_WAIT_S = 15.0  # how long to wait after all were asked
# Changes at these paths concern the node that gets them, and mean something else on another one.
# What a build does with images and their caches is not among them: a stack can be built anywhere.
_OF_ONE_NODE = re.compile(
    r"/(containers/|commit|volumes/|images/(?!load$|.*/(tag|push)$|shoal-build-cache:)"
    r"|(build|networks)/prune|networks/.*/(dis)?connect|swarm/(init|join|leave|unlock)"
    r"|shoal/swarm/(restore|recover))"
)
_NO_LEADER = "it has no leader"
_NO_LEADER_FOR_TLS = "it has no leader, so it cannot check certificates; lists still work over ssh"
_NO_MANAGER = {
    "locked": "it is locked; run `shoal swarm unlock` with only this host",
    "inactive": "it is in no cluster",
    "active/worker": "it is a worker",
}


class FailoverClient(Client):
    """Sends all requests to the first of several managers that answers."""

    def __init__(
        self,
        hosts: Sequence[str],
        note: Callable[[str], object],
        tls: "ssl.SSLContext | None",
        source: str,
    ) -> None:
        super().__init__(hosts[0], note, tls, source)
        self.hosts = list(dict.fromkeys(hosts))
        self._clients = [Client(host, tls=tls) for host in self.hosts]
        self._watchdogs: dict[Client, Watchdog] = {}
        for client in self._clients:
            client.watchdog = None  # its own requests are only the pings of `_first`
            find_other = functools.partial(self._find_other, client)
            self._watchdogs[client] = Watchdog(client.host, client.connection, note, find_other)
        self._standby: Client | None = None  # has answered while the chosen one was silent
        self._lock = threading.Lock()
        self._chosen: Client | None = None
        self._failure = ""

    def start_ssh_login(self) -> None:
        self._clients[0].start_ssh_login()

    def connection(self, timeout_s: float | None = TIMEOUT_S) -> Connection:
        chosen = self._choice()
        connection = chosen.connection(timeout_s)
        connection.watchdog = self._watchdogs[chosen]
        return connection

    def fail_over(self) -> None:
        if self._lock.locked():  # another thread is choosing, and the next request waits for it
            return
        with self._lock:
            preferred = self._standby or self._chosen
            self._standby = None
            found, _ = _first(sorted(self._clients, key=lambda one: one is not preferred))
            if found is not None and found is not self._chosen:
                self.note(f"Warning: using {found.host} instead of {self.host}")
                self._chosen, self.host = found, found.host

    def _find_other(self, silent: Client) -> bool:
        """Return whether another manager has a leader. `fail_over` then asks that one first."""
        found = _first_with_leader([client for client in self._clients if client is not silent])
        if found is None:
            return False
        self._standby = found
        return True

    def _check_change(self, path: str) -> None:
        if self._choice().host != self.hosts[0] and _OF_ONE_NODE.match(path):
            raise CliError(
                f"this command changes only one node, and {self.hosts[0]} cannot be used; to run "
                f"it on another node, name only that one: shoal -H {self.host} ..."
            )
        super()._check_change(path)

    def _choice(self) -> Client:
        with self._lock:
            if self._chosen is None and not self._failure:
                self._choose()
        if self._chosen is None:
            raise CliError(self._failure)
        return self._chosen

    def _choose(self) -> None:
        self._chosen, said = _first(self._clients)
        lines = [f"{host}: {text}" for host, text in said.items()]
        if self._chosen is None:
            self._failure = "\n  ".join([f"no manager of {self._source} can be used:", *lines])
            return
        self.host = self._chosen.host
        if skipped := lines[: self.hosts.index(self.host)]:
            using = f"Warning: using {self.host}, with the containers, images and volumes there"
            self.note("\n  ".join([using, *skipped]))


@contextlib.contextmanager
def with_standbys(client: Client, standbys: Sequence[Client]) -> Iterator[None]:
    """Abort the repeatable requests of a silent `client` once one of `standbys` has a leader."""
    own = client.watchdog
    client.watchdog = Watchdog(
        client.host,
        client.connection,
        client.note,
        lambda: _first_with_leader(standbys) is not None,
    )
    try:
        yield
    finally:
        client.watchdog = own


def _first_with_leader(clients: Sequence[Client]) -> Client | None:
    found, said = _first(clients)
    return None if found is None or said.get(found.host) == _NO_LEADER else found


def _first(clients: Sequence[Client]) -> tuple[Client | None, dict[str, str]]:
    """Return the first manager that answers, and why each of the hosts that were asked has not.

    One without a leader is the last choice: it still answers reads, and can restart the cluster.
    """
    answers: queue.SimpleQueue[tuple[Client, str]] = queue.SimpleQueue()
    said: dict[str, str] = {}
    waiting: set[Client] = set()
    typed = PASSPHRASES.count_answers()
    for asked in clients:
        said[asked.host] = "no answer in time"
        waiting.add(asked)
        threading.Thread(target=lambda it=asked: answers.put((it, _ping(it))), daemon=True).start()
        is_last = asked is clients[-1]
        while waiting if is_last else asked in waiting:
            # A silent minority is not worth a long wait, as it cannot have a leader of its own.
            is_leaderless = not {_NO_LEADER, _NO_LEADER_FOR_TLS}.isdisjoint(said.values())
            lacks_quorum = is_leaderless and 2 * len(waiting) < len(clients)
            wait_s = LAST_WAIT_S if is_last and not lacks_quorum else HEAD_START_S
            try:
                client, trouble = answers.get(timeout=wait_s)
            except queue.Empty:
                before, typed = typed, PASSPHRASES.count_answers()
                if typed != before:  # the login has waited for the user, not for the manager
                    continue
                break
            if not trouble:
                return client, said
            waiting.remove(client)
            said[client.host] = trouble
    return next((one for one in clients if said.get(one.host) == _NO_LEADER), None), said


def _ping(client: Client) -> str:
    """Return why `client` cannot be used as a manager, or ""."""
    try:
        with client.open("GET", "/_ping") as answer:
            state = answer.headers.get("swarm", "")
            if answer.headers.get("shoal-leader") == "none":
                return _NO_LEADER
    except (CliError, OSError, MalformedResponse) as error:
        if isinstance(error, ApiError) and error.is_leaderless:
            return _NO_LEADER_FOR_TLS
        return " ".join(str(error).replace(f" at {client.host}", "").split()) or "no answer"
    return "" if state == "active/manager" else _NO_MANAGER.get(state, "it is not a manager")
