"""Makes firewalld accept packets that are forwarded to and from containers.

firewalld rejects forwarded packets of interfaces that it does not know. So Shoal asks firewalld by
D-Bus to add Shoal's interfaces to the zone `trusted`, as other container engines do. When firewalld
reloads or restarts, it forgets these interfaces. The next check by `controller/drift_auditor.py`
finds them in no zone, and Shoal asks again. Ports that are not published stay closed by Shoal's own
chains.
"""

import json
import logging
import subprocess
from collections.abc import Callable, Iterable, Iterator, Mapping
from time import monotonic

from common import subprocesses
from common.errors import Unavailable
from worker.failure_warnings import PersistentFailures
from worker.network.drift import KernelFact
from worker.network.netlink import nft
from worker.network.netlink.connection import NetlinkSocket

TABLE = "firewalld"
_ZONE = "trusted"
_NAME = "org.fedoraproject.FirewallD1"
_ASK = ("busctl", "--system", "--json=short", "--auto-start=no", "--timeout=8", "call", _NAME)
_DEADLINE_S = 10  # seconds to wait for an answer; firewalld gives none while it reloads

log = logging.getLogger(__name__)


def parse_active_zones(answer: str) -> dict[str, str]:
    """Return interface -> zone, from the answer of firewalld's `getActiveZones`."""
    (zones,) = json.loads(answer)["data"]
    return {link: name for name, zone in zones.items() for link in zone.get("interfaces", ())}


def has_inbound_policy(answer: str) -> bool:
    """Whether firewalld has a policy for packets from anywhere to links in the trusted zone.

    `answer` is firewalld's answer to `getActivePolicies`.
    """
    (policies,) = json.loads(answer)["data"]
    return any(
        "ANY" in policy.get("ingress_zones", ()) and _ZONE in policy.get("egress_zones", ())
        for policy in policies.values()
    )


def links_without_zone(links: Iterable[str], zones: Iterable[str]) -> set[str]:
    """Return the names in `links` that belong to no zone of firewalld.

    `zones` has the names of the links that belong to a zone. A name such as `shoal0+` matches all
    links whose names begin with `shoal0`.
    """
    exact, beginnings = set(zones), tuple(name[:-1] for name in zones if name.endswith("+"))
    return {link for link in links if link not in exact and not link.startswith(beginnings)}


class Firewalld:
    """Keeps Shoal's network interfaces (links) in firewalld's trusted zone.

    Links that an admin put into another zone stay there. Use it only on the thread of
    `NetnsThread`.
    """

    def __init__(
        self, channel: NetlinkSocket, own: str, links: Callable[[], Mapping[str, bool]]
    ) -> None:
        """Create the object. firewalld is not asked before `sync_trusted_zone`.

        `own`: beginning of the names of this daemon's interfaces, such as shoal0. `links` returns
        the bridges of users, and whether each is open to other machines.
        """
        self._channel = channel
        self._own = own
        self._links = links
        self._trusted: set[str] = set()  # links of Shoal in firewalld's zone `trusted`
        self._refused: set[str] = set()  # links that firewalld did not accept
        self._error = ""  # error of the last request; the same error is not logged twice in a row
        self._blocked: tuple[str, ...] = ()  # warnings, according to firewalld's last answers
        self._silence = PersistentFailures(monotonic)

    @property
    def warnings(self) -> tuple[str, ...]:
        return self._silence.warnings or self._blocked

    def sync_trusted_zone(self) -> None:
        """Add Shoal's links to firewalld's trusted zone, and remove those that are not needed.

        Set `warnings` if firewalld still blocks packets that it should accept. If firewalld does
        not run, nothing happens.
        """
        if (zones := self._zones()) is not None:
            self._blocked = tuple(self._admit(zones))

    def _admit(self, zones: Mapping[str, str]) -> Iterator[str]:
        """Change the trusted zone, and yield the warnings. `zones`: the result of `_zones`."""
        wanted = self._wanted()
        for link in self._trusted - wanted:
            self._ask("zone", "removeInterface", "ss", _ZONE, link)
        self._trusted = {link for link in wanted if zones.get(link) == _ZONE}
        self._refused = set()
        for link in sorted(links_without_zone(wanted, zones)):
            if self._ask("zone", "addInterface", "ss", _ZONE, link) is None:
                self._refused.add(link)
                yield (
                    "the firewall of this machine (firewalld) rejects packets to and "
                    "from containers; allow them: "
                    f"firewall-cmd --permanent --zone={_ZONE} --add-interface={link}; "
                    "firewall-cmd --reload"
                )
            else:
                self._trusted.add(link)
        yield from self._warn_about_open_links()

    def _warn_about_open_links(self) -> Iterator[str]:
        """Yield a warning if firewalld blocks bridges that should be open to other machines.

        Only a policy in firewalld's permanent configuration can open them.
        """
        is_open = [link for link, is_open in self._links().items() if is_open]
        if is_open and not has_inbound_policy(
            self._ask("policy", "getActivePolicies") or '{"data": [{}]}'
        ):
            policy = "firewall-cmd --permanent --policy=containers"
            yield (
                f"the firewall of this machine (firewalld) blocks access from outside to "
                f"{', '.join(is_open)}, except to published ports; allow it: "
                "firewall-cmd --permanent --new-policy=containers; "
                f"{policy} --add-ingress-zone=ANY; {policy} --add-egress-zone={_ZONE}; "
                f"{policy} --set-target=ACCEPT; "
                "firewall-cmd --reload"
            )

    def missing_rules(self) -> set[KernelFact]:
        """Return Shoal's links that are in no zone of firewalld.

        firewalld rejects packets that are forwarded from or to such links. Links that firewalld
        refused to add to a zone are left out, and tried again here. Also update `warnings`.
        """
        was_silent = bool(self._silence.since)
        if (zones := self._zones()) is None:
            return set()
        links = links_without_zone(self._wanted() - self._refused, zones)
        if was_silent or self._blocked or self._refused:
            self._blocked = tuple(self._admit(zones))
        return {("zone", link) for link in links}

    def remove_rules(self) -> None:
        """Remove Shoal's links from firewalld's trusted zone."""
        if self._trusted and self._runs():
            for link in self._trusted:
                self._ask("zone", "removeInterface", "ss", _ZONE, link)
        self._trusted = set()

    def _wanted(self) -> set[str]:
        return {f"{self._own}+", *self._links()}

    def _runs(self) -> bool:
        """Whether the kernel has rules of firewalld.

        An answer by D-Bus does not prove this, because it can come from a firewalld in another
        network namespace.
        """
        return any(chain.table == TABLE for chain in nft.base_chains(self._channel))

    def _zones(self) -> dict[str, str] | None:
        """Return interface -> zone, or None if firewalld does not run or does not answer."""
        if not self._runs():
            self._silence.clear()
            self._blocked = ()
            return None
        if (answer := self._ask("zone", "getActiveZones")) is None:
            self._silence.record_failure(
                "the firewall of this machine (firewalld) may reject packets of containers",
                Unavailable("it does not answer; run: systemctl restart firewalld"),
            )
            return None
        self._silence.clear()
        return parse_active_zones(answer)

    def _ask(self, part: str, method: str, *arguments: str) -> str | None:
        """Call a method of firewalld, and return its answer in JSON; None after an error."""
        place = f"/{_NAME.replace('.', '/')}", f"{_NAME}.{part}"
        try:
            done = subprocesses.run_text((*_ASK, *place, method, *arguments), _DEADLINE_S)
        except (OSError, subprocess.TimeoutExpired) as error:
            self._note(str(error))
            return None
        if done.returncode:
            self._note(f"{method} {' '.join(arguments)}: {done.stderr.strip()}")
            return None
        self._error = ""
        return done.stdout

    def _note(self, error: str) -> None:
        if error != self._error:
            log.warning("cannot ask firewalld: %s", error)
        self._error = error
