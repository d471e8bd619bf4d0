"""The steps of `shoal node add`.

Nothing is remembered between runs: each step looks at what is there, so a second run goes on.
"""

import contextlib
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from cli.client.client import Client
from cli.client.errors import CliError
from cli.host_check.rules import AT_BOOT, KEEPS_OUT
from cli.machines import advertise_addr, cluster_join, debian_package, host_setup
from cli.machines.cluster_restore import ClusterRestore
from cli.machines.join_blockers import (
    cluster_blockers,
    hostname_conflicts,
    machine_blockers,
    missing_program_errors,
    restore_blockers,
)
from cli.machines.machine_facts import MachineFacts, gather_facts, running_version
from cli.machines.network_probe import SshNetworkProbe
from cli.machines.setup_advice import next_steps
from cli.machines.ssh_session import SshSession
from cli.output.views.backup_lists import try_fetch_overview
from common.package_versions import is_same_code
from common.release_versions import release_in_engine_version
from common.version import VERSION

S = TypeVar("S")
T = TypeVar("T")

_AT_ONCE = 8
_MANAGERS = 3
_DATA_PORT = 4789


class NodeAddOptions(NamedTuple):
    """The options of the command."""

    new_cluster: bool
    manager: bool
    packages: Sequence[Path]
    advertise: Sequence[str]  # empty, or one value for each machine
    restoring: ClusterRestore | None = None


class MachinePlan(NamedTuple):
    """A machine, and what is planned for it."""

    login: SshSession
    survey: MachineFacts
    address: str
    advertise: str  # `address`, or the interface that the user gave
    is_manager: bool

    def join_addresses(self) -> dict[str, object]:
        """Return the addresses for `swarm init` or `swarm join`."""
        is_own = self.address in self.survey.addresses
        return {"AdvertiseAddr": self.advertise, "DataPathAddr": "" if is_own else self.address}

    def __str__(self) -> str:
        role, found = "a manager" if self.is_manager else "a worker", self.survey
        steps = "is" if found.node_id else "joins as" if found.release else "gets Shoal, joins as"
        if found.node_id and found.is_manager != self.is_manager:
            steps = "is a node, becomes"
        place = f"{self.address} ({advertise_addr.describe_address(found, self.address)})"
        more = f"; gets {', '.join(found.lacks)}" if found.lacks and found.arch else ""
        return f"{found.name}: {found.system}; {steps} {role} at {place}{more}"


class NodeProvisioner:
    """Adds the machines of `logins`. Call `plan`, and then `apply`. Both raise CliError."""

    def __init__(
        self,
        *,
        logins: Sequence[SshSession],
        options: NodeAddOptions,
        client: Client,
        say: Callable[[str], object],
        confirm: Callable[[str], bool],
    ) -> None:
        self._logins = logins
        self._options = options
        self._manager = logins[0].daemon_client if options.new_cluster else client
        self._say = say
        self._confirm = confirm
        self._network = SshNetworkProbe(logins={login.name: login for login in logins})
        self._packages = debian_package.read(options.packages)
        self._nodes: dict[str, Any] = {}  # the cluster's nodes when the plan was made
        self._machines: list[MachinePlan] = []
        self._needed: list[str] = []  # programs without which no machine is added
        self._is_recovering = False  # True: the cluster still has the nodes of its backup

    def plan(self) -> None:
        """Examine all machines, and say what will be done. Changes nothing."""
        surveys = _each(gather_facts, self._logins)
        if not self._options.new_cluster or surveys[0].is_manager:
            self._nodes = cluster_join.fetch_nodes(self._manager)
        own = self._without_restored_nodes(surveys)
        leaders = [n for n in self._nodes.values() if (n.get("ManagerStatus") or {}).get("Leader")]
        releases = [
            release_in_engine_version(node["Description"]["Engine"]["EngineVersion"])
            for node in leaders
        ]
        releases += (one.release for one in self._packages.values())
        release = releases[0] if releases else VERSION
        reasons = cluster_blockers(surveys, own, is_new=self._options.new_cluster)
        reasons = (
            reasons
            or machine_blockers(surveys, self._nodes, release)
            or hostname_conflicts(surveys, own)
        )
        if not reasons and any(one.lacks for one in surveys):
            self._needed = ["haproxy", "restic"] if self._has_backups() else ["haproxy"]
            reasons = missing_program_errors(surveys, self._needed)
        if reasons:
            raise CliError("\n".join(reasons))
        debian_package.check_architectures(
            self._packages, {s.arch for s in surveys if not s.release}, release
        )
        chosen = self._addresses(surveys)
        if len(set(chosen)) < len(chosen):
            raise CliError(
                f"each machine needs an address of its own, but they would get {', '.join(chosen)}"
                "; give --advertise-addr"
            )
        voters = initial_manager_count(surveys, own) if self._options.new_cluster else 0
        for number, (login, survey) in enumerate(zip(self._logins, surveys, strict=True)):
            is_manager = self._options.manager or number < voters or survey.is_manager
            advertise = (self._options.advertise or chosen)[number]
            self._machines.append(MachinePlan(login, survey, chosen[number], advertise, is_manager))
            self._say(str(self._machines[-1]))
        _each(self._check_way, [one for one in self._machines if not one.survey.node_id])

    def _has_backups(self) -> bool:
        if self._options.restoring is not None:
            return True
        return bool(self._nodes and try_fetch_overview(self._manager).get("Address"))

    def _without_restored_nodes(self, surveys: Sequence[MachineFacts]) -> dict[str, Any]:
        """Return the cluster's nodes, but not those that it has from a backup. Raises CliError."""
        if (restoring := self._options.restoring) is None:
            return self._nodes
        try:
            self._is_recovering = not self._nodes or restoring.is_in_progress(self._manager)
        except CliError as error:
            raise CliError(f"{surveys[0].name}: {error}") from error
        if reasons := restore_blockers(surveys, self._nodes):
            raise CliError("\n".join(reasons))
        given = {one.node_id for one in surveys}
        return {id: n for id, n in self._nodes.items() if id in given or not self._is_recovering}

    def check_backup_access(self) -> None:
        """For --dry-run: have the first machine read the backup, if it can. Changes nothing."""
        first, restoring = self._machines[0], self._options.restoring
        if restoring is None or first.survey.node_id:
            return
        if first.survey.release:
            self._restore(restoring, first, dry=True)
            self._say("The volumes' backups were not read.")
        else:
            self._say(
                f"The kit and the repository were not tried: {first.login.name} has no Shoal yet."
            )

    def _restore(self, restoring: ClusterRestore, first: MachinePlan, *, dry: bool) -> None:
        name = first.login.name
        try:
            restoring.restore_state(
                first.login.daemon_client,
                first.join_addresses(),
                lambda t: self._say(f"{name}: {t}"),
                dry=dry,
            )
        except CliError as error:
            raise CliError(f"{name}: {error}") from error

    def _addresses(self, surveys: Sequence[MachineFacts]) -> list[str]:
        managers = [
            listener.rpartition(":")[0] for listener in cluster_join.manager_addresses(self._nodes)
        ]
        new: list[str] = []
        is_own_choice = self._options.new_cluster and not self._options.advertise
        if is_own_choice and not surveys[0].node_id:
            new = advertise_addr.choose_for_new_cluster(surveys, self._network)

        def choose(number: int) -> str:
            one = surveys[number]
            if one.node_id and (known := self._nodes[one.node_id]["Status"].get("Addr")):
                return str(known)
            if self._options.advertise:
                return advertise_addr.resolve_advertise_addr(one, self._options.advertise[number])
            if new:
                return new[number]
            if is_own_choice and surveys[0].ssh_address in managers:  # as the first run has chosen
                return advertise_addr.external_address(one)
            if not managers:
                raise CliError("no manager of the cluster works; see: shoal why")
            return advertise_addr.choose_for_join(one, managers[0], self._network)

        return _each(choose, range(len(surveys)))

    def _check_way(self, machine: MachinePlan) -> None:
        # The firewalls of the given machines are looked at later.
        given = {one.address for one in self._machines}
        for listener in cluster_join.manager_addresses(self._nodes):
            host, _, port = listener.rpartition(":")
            if host not in given and (why := self._network.connect_error(machine.survey, listener)):
                raise CliError(
                    f"{machine.login.name}: it cannot connect to the manager at {listener} "
                    f"({why}); open {port}/tcp there for {machine.address}"
                )

    @property
    def planned_managers(self) -> list[str]:
        """The machines that the plan makes managers, as the user wrote them."""
        return [machine.login.name for machine in self._machines if machine.is_manager]

    def apply(self) -> None:
        """Do what `plan` has said."""
        bare = [one for one in self._machines if not one.survey.release]
        for arch in sorted({one.survey.arch for one in bare} - self._packages.keys()):
            self._say(f"building the package for {arch}")
            self._packages[arch] = debian_package.build(arch)
        if bare and self._nodes:
            self._warn_of_other_code({self._packages[one.survey.arch].version for one in bare})
        _each(self._install, self._machines)
        self._check([one for one in self._machines if not one.survey.node_id])
        ids = self._join()
        names = {
            id: cluster_join.hostname(node)
            for id, node in cluster_join.fetch_nodes(self._manager).items()
        }
        if strangers := [m for m, id in zip(self._machines, ids, strict=True) if id not in names]:
            raise CliError(f"{strangers[0].login.name}: it has joined another cluster meanwhile")
        self._say("sending full-size packets between the nodes")
        tried = cluster_join.probe_overlay(self._manager, names, ids)
        absent = [name for id, name in names.items() if id not in tried]
        if absent and not self._is_recovering:
            self._say(f"not tried, because they are not ready: {', '.join(absent)}")
        others = len(tried) - 1
        reach = {0: "", 1: "; reaches the other node"}.get(
            others, f"; reaches {others} other nodes"
        )
        for machine, id in zip(self._machines, ids, strict=True):
            # Only now, so that a machine with a broken network never counts for the majority.
            if machine.is_manager:
                if not machine.survey.is_manager:
                    cluster_join.promote(self._manager, id)
                self._admit_user(machine.login)
            role = "manager" if machine.is_manager else "worker"
            self._say(f"{machine.login.name}: is the {role} {names[id]}{reach}")
        if self._options.restoring is not None:
            self._options.restoring.replace_lost_nodes(self._manager, ids, self._say)
            return
        for id, name in names.items():
            if id not in ids and name in map(names.get, ids):
                self._say(
                    f"warning: another node is called {name}, too; if its machine is gone, "
                    f"remove it: shoal node rm {id}"
                )
        self._advise(ids)

    def _warn_of_other_code(self, versions: Collection[str]) -> None:
        running = running_version(self._manager.get("/info"))
        if others := sorted(one for one in versions if not is_same_code(one, running)):
            self._say(
                f"warning: the manager has {running}, but new machines get {', '.join(others)}; to "
                "give all the same code, run afterwards with the newer one: shoal node upgrade"
            )

    def _advise(self, ids: Sequence[str]) -> None:
        machines = zip(ids, self._machines, strict=True)
        added = {id: one.login.name for id, one in machines if not one.survey.node_id}
        hosts: set[str] = set()
        with contextlib.suppress(CliError):  # the machines are added, even without advice
            hosts = {route["Host"] for route in self._manager.get("/shoal/routes")}
        for line in next_steps(cluster_join.fetch_nodes(self._manager), added, hosts):
            self._say(line)

    def _install(self, machine: MachinePlan) -> None:
        found = machine.survey
        package = None if found.release else self._packages[found.arch]
        programs = found.lacks if found.arch else ()
        if names := [*([f"Shoal {package.release}"] if package else []), *programs]:
            self._say(f"{found.name}: installing {', '.join(names)}")
            data = package.data if package else b""
            host_setup.install(machine.login, data, programs, self._needed, self._say)

    def _check(self, machines: Sequence[MachinePlan]) -> None:
        """Run `shoal check`. If the user agrees, open the machines' firewalls for the nodes."""
        everybody = {one.address for one in self._machines}
        everybody |= {node["Status"].get("Addr") for node in self._nodes.values()} - {None, ""}
        port = self._manager.get("/swarm")["DataPathPort"] if self._nodes else _DATA_PORT
        errors = []
        results = _each(host_setup.run_host_check, [one.login for one in machines])
        for machine, found in zip(machines, results, strict=True):
            name = machine.login.name
            programs, peers = (
                set(map(host_setup.blocking_firewall, found)),
                sorted(everybody - {machine.address}),
            )
            links = {address: link for link, address in machine.survey.interfaces}
            if host_setup.ufw_blocks_peers(
                machine.login, links.get(machine.address, ""), peers, port
            ):
                programs.add("ufw")
            if self._open(machine.login, "keeps other nodes out", programs, peers, port):
                found = host_setup.run_host_check(machine.login)
            for finding in found:
                # matches text: earlier releases of this command refuse a finding with a code
                if finding.level == "error" and (peers or KEEPS_OUT not in finding.text):
                    errors.append(host_setup.format_finding(name, finding))
                else:
                    self._say(f"warning: {host_setup.format_finding(name, finding)}")
        if errors:
            raise CliError("\n".join(errors))
        # `shoal check` is content with rules for the earlier nodes, so it cannot tell this.
        new = sorted(one.address for one in machines)
        for login in (one.login for one in self._machines if new and one.survey.node_id):
            self._open(
                login, "may keep the new nodes out", host_setup.active_firewalls(login), new, port
            )

    def _open(
        self,
        login: SshSession,
        why: str,
        programs: Collection[str],
        peers: Sequence[str],
        port: int,
    ) -> bool:
        """If the user agrees, admit `peers` in `programs` and in chains. Return whether it did."""
        own, lasts = host_setup.allow_peers_commands(login, peers, port)
        rules = [*host_setup.firewall_commands(programs, peers, port), *own]
        question = "\n    # ".join([f"{login.name}: its firewall {why}", *rules])
        if not rules or not self._confirm(f"{question}\nRun these commands there?"):
            return False
        login.run(" && ".join(rules), deadline_s=600)
        if not lasts:
            self._say(f"warning: {login.name}: a reboot removes these rules; {AT_BOOT}")
        return True

    def _join(self) -> list[str]:
        """Make the first machine of a new cluster a manager, and the others workers. Return ids."""
        machines, ids = list(self._machines), []
        if self._options.restoring is not None and not machines[0].survey.node_id:
            self._restore(self._options.restoring, machines[0], dry=False)
            ids.append(machines.pop(0).login.daemon_client.get("/info")["Swarm"]["NodeID"])
        elif self._options.new_cluster:
            ids.append(self._enter(machines.pop(0), "/swarm/init", {}))
        manager = self._manager
        swarm = cluster_join.retry_until_deadline(manager, lambda: manager.get("/swarm"))
        body = {
            "JoinToken": swarm["JoinTokens"]["Worker"],
            "RemoteAddrs": cluster_join.manager_addresses(cluster_join.fetch_nodes(manager)),
        }
        return ids + _each(lambda one: self._enter(one, "/swarm/join", body), machines)

    def _enter(self, machine: MachinePlan, path: str, body: dict[str, object]) -> str:
        if machine.survey.node_id:
            return machine.survey.node_id
        name = machine.login.name
        self._say(f"{name}: {'joining' if body else 'creating the cluster'}")
        try:
            return cluster_join.init_or_join(
                machine.login.daemon_client, path, body | machine.join_addresses()
            )
        except CliError as error:
            raise CliError(f"{name} ({machine.address}): {error}") from error

    def _admit_user(self, login: SshSession) -> None:
        """Let the user reach a manager with ssh://, unless that would go round sudo's password."""
        if login.user != "root" and "shoal" not in login.run('id -Gn "$1"', login.user).split():
            command = f"usermod --append --groups shoal {login.user}"
            if login.has_passwordless_sudo:
                login.run('groupadd -f -r shoal && usermod -a -G shoal "$1"', login.user)
                self._say(f"{login.name}: {login.user} is now in the group shoal, for ssh://")
            else:
                self._say(f"{login.name}: to use ssh:// as {login.user}, run there: sudo {command}")


def initial_manager_count(surveys: Sequence[MachineFacts], nodes: Mapping[str, Any]) -> int:
    """Return how many of the first machines become managers of the new cluster that has `nodes`."""
    given = {one.node_id for one in surveys}
    has_grown = any(node["Status"].get("Addr") for id, node in nodes.items() if id not in given)
    if has_grown or sum(one.is_manager for one in surveys) >= _MANAGERS:
        return 0  # the cluster was complete once, so its roles are the user's choice
    return _MANAGERS if len(surveys) >= _MANAGERS else 1  # two would stop when either fails


def _each(do: Callable[[S], T], items: Iterable[S]) -> list[T]:
    """Return the results of `do` for all items. Raises one CliError with the errors of all."""
    pool = ThreadPoolExecutor(_AT_ONCE)
    try:
        futures = [pool.submit(do, item) for item in items]
        errors = [future.exception() for future in futures]
    finally:  # after Ctrl-C, the threads end when the logins are closed
        pool.shutdown(wait=False, cancel_futures=True)
    if texts := [str(error) for error in errors if isinstance(error, CliError)]:
        raise CliError("\n".join(dict.fromkeys(texts)))
    return [future.result() for future in futures]
