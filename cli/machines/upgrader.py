"""The steps of `shoal node upgrade`.

Nothing is remembered between runs: each run looks at what is there, so a second one goes on.
"""

import contextlib
import datetime as dt
import math
import shutil
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from cli.client.client import Client
from cli.client.errors import ApiError, CliError, MalformedResponse, RetryableError
from cli.client.failover import with_standbys
from cli.client.retry import ManagerRetry
from cli.machines import host_setup, local_repository, moved_tasks, restart_hold, upgrade_plan
from cli.machines.machine_facts import MachineFacts, gather_facts, has_connected, running_version
from cli.machines.release_packages import ReleasePackages, build_command
from cli.machines.ssh_session import SshFailed, SshSession
from cli.machines.upgrade_plan import Member, UpgradeStep
from cli.output.output_file import open_atomic
from cli.waiting.manager_retry import is_interruption
from common.model.extension_labels import UPGRADE
from common.package_versions import is_same_code, release_of
from common.reason_codes import Reason
from common.release_versions import is_older
from common.version import VERSION

T = TypeVar("T")

_PAUSE_S = 1.0
_RESTART_S = 20.0  # for a restart and an election that an interrupted run has caused
_NO_ANSWER = (CliError, OSError, MalformedResponse)
_RESTART = "timeout 600 systemctl restart shoald"
_SEE_LOG = "journalctl -n 30 -u shoald"


class UpgradeOptions(NamedTuple):
    """The options of the command."""

    packages: ReleasePackages
    backup_directory: Path
    timeout_s: float
    shows_key: bool  # whether a person reads the output, and no log keeps it
    allows_downgrade: bool = False  # to an earlier commit of the same release


class _Machine(NamedTuple):
    login: SshSession
    facts: MachineFacts


class NodeUpgrader:
    """Upgrades nodes. Call `examine` for each machine, `plan`, and `apply`. All raise CliError."""

    def __init__(
        self, *, options: UpgradeOptions, client: Client, say: Callable[[str], object]
    ) -> None:
        self._options = options
        self._client = client
        self._say = say
        self._examined: list[_Machine] = []
        self._machines: dict[str, _Machine] = {}  # by the id of their node
        self._members: dict[str, Member] = {}
        self._steps: list[UpgradeStep] = []
        self._returned: dict[str, str] = {}  # by id: the version that a node had before its last
        self._swarm: dict[str, Any] = {}  # the cluster when the plan was made
        self._changes_release = False  # whether a manager gets another release
        self._unlock_key = ""
        self._backup: Path | None = None
        self._last_answered: Client | None = None
        self._places = moved_tasks.TaskPlaces()

    def examine(self, login: SshSession) -> None:
        facts = gather_facts(login)
        if facts.package and not facts.release:
            with contextlib.suppress(CliError):  # the plan deals with a daemon that stays away
                self._wait_for_daemon(login, _RESTART_S)
                facts = gather_facts(login)
        self._examined.append(_Machine(login, facts))

    def unexamined(self) -> list[Member]:
        """Return the nodes whose machines were not examined."""
        members = self._first_members()
        known = [upgrade_plan.identify(one.facts, members) for one in self._examined]
        return upgrade_plan.in_order(one for one in members.values() if one not in known)

    def plan(self) -> None:
        """Check the cluster and the machines, and say what will be done. Changes nothing."""
        self._members = self._first_members()
        self._swarm = self._ask(lambda manager: manager.get("/swarm"))
        reasons = [why for machine in self._examined for why in self._admit(machine)]
        works_as = self._swarm["Release"]
        reasons = reasons or list(
            upgrade_plan.cluster_blockers(
                self._members, list(self._machines), works_as, is_on_hold=self._choice == "hold"
            )
        )
        if reasons:
            raise CliError("\n".join(reasons))
        for step in upgrade_plan.plan_steps(self._members, works_as):
            given = tuple(id for id in step.ids if id in self._machines)
            self._steps.append(step._replace(ids=given))
        due = (self._members[id] for id in self._steps[-1].ids)
        self._changes_release = any(m.is_manager and is_older(m.release, VERSION) for m in due)
        self._check_packages()
        if self._swarm["Spec"].get("EncryptionConfig", {}).get("AutoLockManagers"):
            found = self._ask(lambda manager: manager.get("/swarm/unlockkey"))
            self._unlock_key = found["UnlockKey"]
        self._describe()

    def apply(self) -> None:
        """Do what `plan` has said."""
        for release, arch in self._needed_packages():
            if not self._options.packages.is_at_hand(release, arch):
                self._say(f"building the package of {release} for {arch}")
                self._options.packages.get(release, arch)
        if self._changes_managers:
            self._back_up()
        self._name_moved_tasks()  # the first call only notes where they are
        # An interrupted run may have left a node behind. No other is restarted before it is back.
        for member in upgrade_plan.in_order(self._members[id] for id in self._machines):
            is_due = any(member.id in step.ids for step in self._steps[:2])
            if not is_due and not self._is_settled(member):
                self._upgrade_node(member, member.release)
        *between, last = self._steps
        for step in between:
            self._take(step)
            if self._changes_managers:
                self._finalize(step.release)
        if self._changes_release:
            self._replace_choice("finish", "auto")  # one from earlier would rule out a downgrade
        self._take(last)
        self._conclude()

    # --- planning

    @property
    def _choice(self) -> str:
        return _choice_in(self._swarm)

    @property
    def _changes_managers(self) -> bool:
        return any(self._members[id].is_manager for id in self._steps[-1].ids)

    def _admit(self, machine: _Machine) -> list[str]:
        """Find the machine's node. Return the reasons against the machine."""
        facts = machine.facts
        member = upgrade_plan.identify(facts, self._members)
        reasons: list[str] = []
        if member is not None:
            # The managers know only the release with which a node has last connected.
            member = member._replace(release=facts.release or member.release)
            other = self._machines.setdefault(member.id, machine)
            if other is not machine:
                return [f"{facts.name}: this is the same node as {other.login.name}; give it once"]
            version = self._version_for(member.id, VERSION)
            if member.release == VERSION:
                member = member._replace(has_other_code=upgrade_plan.has_other_code(facts, version))
            if not self._options.allows_downgrade:
                reasons += upgrade_plan.downgrade_blockers(facts, version)
            self._members[member.id] = member
        reasons += upgrade_plan.machine_blockers(facts, member)
        return [f"{facts.name}: {why}" for why in reasons]

    def _version_for(self, id: str, release: str) -> str:
        """Return the version that a node gets. Of a release in between, any commit will do."""
        arch = self._machines[id].facts.arch
        return self._options.packages.version(arch) if release == VERSION else release

    def _version_on(self, id: str) -> str:
        """Return the version that a node has before its next step, or else only its release."""
        release = self._members[id].release
        running = self._machines[id].facts.running if id in self._machines else ""
        return running if release_of(running) == release else release

    def _is_settled(self, member: Member) -> bool:
        facts = self._machines[member.id].facts
        return member.is_working and facts.state == "active" and facts.has_connected

    def _needed_packages(self) -> list[tuple[str, str]]:
        needed = ((s.release, self._machines[id].facts.arch) for s in self._steps for id in s.ids)
        return list(dict.fromkeys(needed))

    def _check_packages(self) -> None:
        missing = [p for p in self._needed_packages() if not self._options.packages.can_get(*p)]
        if not missing:
            return
        files = [f"shoal_{release}_{arch}.deb" for release, arch in missing]
        skips = any(release != VERSION for release, _ in missing)
        why = "managers cannot skip a release, and " if skips else ""
        lines = [f"{why}this command cannot build {', '.join(files)}."]
        lines += ["In a complete clone of Shoal, run:"]
        lines += [f"    {build_command(*package)}" for package in missing]
        options = " ".join(f"--package {file}" for file in files)
        lines += [f"Then fetch the files from dist/, and repeat this command with: {options}"]
        raise CliError("\n".join(lines))

    def _describe(self) -> None:
        for member in upgrade_plan.in_order(self._members.values()):
            role = "leader" if member.is_leader else "manager" if member.is_manager else "worker"
            releases = (step.release for step in self._steps if member.id in step.ids)
            gets = ", then ".join(self._version_for(member.id, one) for one in releases)
            machine = self._machines.get(member.id)
            place = f", at {machine.login.name}" if machine else ""
            state = "" if member.is_working else ", not ready"
            outcome = f"gets {gets}" if gets else "keeps it"
            has = self._version_on(member.id)
            self._say(f"{member.name} ({role}{place}{state}): has {has}; {outcome}")
        if not self._changes_managers:
            return
        self._say(f"First, the cluster's state is backed up to {self._options.backup_directory}.")
        for step in self._steps[:-1]:
            if is_older(self._swarm["Release"], step.release):
                self._say(f"{step.release} is finalized on the way, which cannot be undone.")
        if self._unlock_key:
            self._say(
                "The managers lock when they restart, and this command unlocks them. In case it is "
                "interrupted, have the key at hand that `shoal swarm unlock-key` shows."
            )

    # --- requests to the cluster

    def _ask(self, request: Callable[[Client], T]) -> T:
        """Return the first answer of a manager that has a leader. `request` must be idempotent.

        Each request has a connection of its own, because any of the daemons may have restarted.
        """
        logins = [one.login for one in self._examined if _may_be_manager(one.facts)]
        managers = [login.daemon_client for login in logins]
        has_manager = any(one.facts.is_manager for one in self._examined)
        if not has_manager:
            managers.append(self._client)
        # In a fixed order, a frozen manager would hold up each request anew.
        managers.sort(key=lambda manager: manager is not self._last_answered)
        errors = []
        for index, manager in enumerate(managers):
            try:
                with with_standbys(manager, managers[index + 1 :]):
                    answer = _ask_each_host(manager, request)
            except _NO_ANSWER as error:
                errors.append(f"{manager.host}: {error}")
                continue
            self._last_answered = manager
            return answer
        if not has_manager:
            errors.append("Name a manager that works, or set SHOAL_HOST=ssh://USER@MANAGER.")
        raise CliError("\n".join(errors))

    def _fetch_members(self) -> dict[str, Member]:
        return upgrade_plan.parse_members(self._ask(lambda manager: manager.get("/nodes")))

    def _first_members(self) -> dict[str, Member]:
        if any(one.facts.is_manager for one in self._examined):
            return self._wait(self._fetch_members, _RESTART_S)
        return self._fetch_members()

    def _wait(
        self,
        attempt: Callable[[], T],
        limit_s: float = math.inf,
        *,
        awaited: str = "a manager that has a leader",
    ) -> T:
        """Repeat `attempt` until it raises no error, or the timeout or `limit_s` has passed."""
        wait_s = min(self._options.timeout_s, limit_s)
        end_s = time.monotonic() + wait_s

        def ask() -> T:
            try:
                return attempt()
            except _NO_ANSWER as error:
                raise RetryableError(f"{error} (waited {wait_s:g} s)", awaited=awaited) from error

        retry = ManagerRetry(
            self._client,
            lambda _: time.monotonic() <= end_s,
            same_manager=True,  # `attempt` chooses among the logins, and SHOAL_HOST may be unset
            limit_s=math.inf,
            pause_s=_PAUSE_S,
        )
        return retry.call(ask)

    def _wait_for_daemon(self, login: SshSession, limit_s: float = math.inf) -> Any:
        """Return the `/info` of a daemon that may be restarting."""
        daemon = login.daemon_client
        awaited = f"the daemon at {daemon.host} to answer"
        return self._wait(lambda: daemon.get("/info"), limit_s, awaited=awaited)

    def _back_up(self) -> None:
        now = dt.datetime.now(dt.UTC)
        path = self._options.backup_directory / f"shoal-state-{now:%Y%m%dT%H%M%SZ}.backup"
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        key = self._ask(lambda manager: manager.post("/shoal/swarm/backup-key"))

        def open_backup(manager: Client) -> Any:
            return manager.open("GET", "/shoal/swarm/backup")

        # A follower may not have a new key yet.
        response = self._wait(lambda: self._ask(open_backup))
        with response, open_atomic(str(path), private=True) as file:
            shutil.copyfileobj(response, file)
        self._backup = path
        self._say(f"the cluster's state is backed up in {path}")
        if self._options.shows_key:
            self._say(f"  only this key opens it; keep it in a safe place: {key['BackupKey']}")
        else:
            self._say("  only the key that `shoal swarm backup-key` shows opens it; keep that, too")

    def _replace_choice(self, old: str, new: str) -> None:
        """Do `swarm update --upgrade NEW`, if the cluster has the choice `old`."""

        def attempt(manager: Client) -> None:
            swarm = manager.get("/swarm")
            if _choice_in(swarm) == old:
                labels = (swarm["Spec"].get("Labels") or {}) | {UPGRADE: new}
                spec = swarm["Spec"] | {"Labels": labels}
                manager.post("/swarm/update", spec, version=swarm["Version"]["Index"])

        self._wait(lambda: self._ask(attempt))

    def _finalize(self, release: str) -> None:
        def works_as() -> str:
            return str(self._ask(lambda manager: manager.get("/swarm"))["Release"])

        def check() -> None:
            if is_older(found := works_as(), release):
                raise CliError(f"the cluster still works as {found}; see: shoal info")

        if is_older(self._wait(works_as), release):
            self._say(f"finalizing the upgrade to {release}")
            self._replace_choice("auto", "finish")
            self._wait(check, awaited=f"the cluster to work as {release}")
            self._replace_choice("finish", "auto")

    # --- one node after the other

    def _take(self, step: UpgradeStep) -> None:
        left = set(step.ids)
        while left:
            members = self._wait(self._fetch_members)  # the leader may have changed
            if removed := left - members.keys():
                raise CliError(f"{self._members[min(removed)].name} has left the cluster meanwhile")
            member = upgrade_plan.in_order(members[id] for id in left)[0]
            self._upgrade_node(member, step.release)
            self._check_returned()
            left.remove(member.id)

    def _check_returned(self) -> None:
        """Stop if a node has failed after its return, as a release can crash after a while."""
        members = self._wait(self._fetch_members)
        for id, before in self._returned.items():
            if id in members and not members[id].is_working:
                member = self._members[id]
                try:
                    self._wait_for_node(member, member.release)
                except CliError as error:
                    self._name_moved_tasks()
                    message = self._stop_message(member, before, member.release, error)
                    raise CliError(message) from error

    def _upgrade_node(self, member: Member, release: str) -> None:
        """Install `release` unless the node has it, and wait until the node works with it."""
        login, facts = self._machines[member.id]
        before, is_due = self._version_on(member.id), self._members[member.id].needs(release)
        version = self._version_for(member.id, release) if is_due else before
        try:
            if is_due:
                self._say(f"{member.name}: installing {version}")
                self._hold_tasks(member, before)
                self._install(login, self._options.packages.get(release, facts.arch).data, version)
            self._say(f"{member.name}: waiting for its node")
            awaited = f"{member.name} to return with {version}"
            self._wait(lambda: self._check_daemon(login, version), awaited=awaited)
            self._wait_for_node(member, release)
        except CliError as error:
            if not isinstance(error, SshFailed):  # the installation outlasts its connection
                restart_hold.end(login)
            self._name_moved_tasks()
            raise CliError(self._stop_message(member, before, release, error)) from error
        restart_hold.end(login)  # not after Ctrl-C, because the installation goes on then
        self._returned[member.id] = before
        self._members[member.id] = member._replace(release=release)
        self._say(f"{member.name}: is ready with {version}")
        self._name_moved_tasks()

    def _hold_tasks(self, member: Member, installed: str) -> None:
        if is_older(installed, restart_hold.FIRST_RELEASE):
            return
        login = self._machines[member.id].login
        unlock_key = self._unlock_key if member.is_manager else ""
        try:
            restart_hold.begin(login, self._options.timeout_s, unlock_key)
        except _NO_ANSWER as error:  # the new package may be what repairs this machine
            self._say(f"warning: the tasks of {member.name} may move if it returns late: {error}")

    def _fetch_tasks(self) -> Any:
        return self._ask(lambda manager: manager.get("/tasks", filters=moved_tasks.WANTED))

    def _name_moved_tasks(self) -> None:
        try:
            tasks = self._wait(self._fetch_tasks, _RESTART_S)
        except CliError as error:
            self._say(f"warning: cannot tell whether tasks have moved: {error}")
            return
        names = {id: member.name for id, member in self._members.items()}
        for task in self._places.update(tasks):
            old, new = (names.get(id, id) for id in (task.source, task.destination))
            self._say(f"warning: {task.name} has moved from {old} to {new}")

    def _install(self, login: SshSession, package: bytes, version: str) -> None:
        host_setup.install(login, package, (), (), self._say)
        # The package restarts the daemon, unless apt had it already, or a policy-rc.d forbids it.
        if not _runs(self._wait_for_daemon(login), version):
            login.run(_RESTART, deadline_s=660)

    def _check_daemon(self, login: SshSession, version: str) -> None:
        info = login.daemon_client.get("/info")
        state = info["Swarm"]["LocalNodeState"]
        if not _runs(info, version):
            raise CliError(f"its daemon still has {running_version(info)}")
        if state == "locked" and self._unlock_key:
            with contextlib.suppress(ApiError):  # the state tells whether it has worked
                login.daemon_client.post("/swarm/unlock", {"UnlockKey": self._unlock_key})
            state = login.daemon_client.get("/info")["Swarm"]["LocalNodeState"]
        if state != "active":
            raise CliError(info["Swarm"]["Error"] or f"its daemon is {state}")
        # Within a release, the managers' record of the node looks the same before and after.
        if not has_connected(info):
            raise CliError("its new daemon has not connected to the leader")

    def _wait_for_node(self, member: Member, release: str) -> None:
        awaited = f"{member.name} to be ready"
        self._wait(lambda: self._check_node(member.id, release), awaited=awaited)

    def _check_node(self, id: str, release: str) -> None:
        member = self._fetch_members().get(id)
        # The stored release changes only when the new daemon has connected to the leader.
        if member is None or is_older(member.release, release):
            raise CliError("its new daemon has not connected to the leader")
        if not member.is_working:
            raise CliError("it has no vote as a manager" if member.is_ready else "it is not ready")

    def _stop_message(self, member: Member, before: str, release: str, error: CliError) -> str:
        login = self._machines[member.id].login
        lines = [
            f"{member.name} has not returned with {release}: {error}",
            "The upgrade has stopped here, and no further node was changed.",
            f"If {member.name} stays away, its tasks are replaced as those of a lost node.",
            f"The way on: mend the cause, which `{_SEE_LOG}` on {login.name} may show. Then run "
            "this command again.",
        ]
        lines += self._way_back(member.id, before, release)
        if self._backup is not None:
            lines.append(f"The cluster's state from before this run is in {self._backup}.")
        return "\n".join(lines)

    def _way_back(self, id: str, before: str, release: str) -> list[str]:
        login, facts = self._machines[id]
        kept = local_repository.kept_packages(login)
        version = upgrade_plan.way_back(kept, before, self._version_for(id, release))
        old = release_of(before)
        commands = []
        if is_older(old, release):
            commands += [
                "shoal swarm update --upgrade hold    # at once, if the cluster has a leader"
            ]
        if version:
            file = kept[version]
        elif is_older(old, release):
            file = f"./shoal_{old}_{facts.arch}.deb"
            commands += [
                f"{build_command(old, facts.arch)}    # in a clone, if you lack the package"
            ]
        else:
            return []
        commands += [f"apt install --allow-downgrades {file}    # on {login.name}"]
        if self._unlock_key and self._members[id].is_manager:
            commands += ["shoal swarm unlock    # there, too"]
        return [f"The way back to {version or old}:", *(f"    {line}" for line in commands)]

    def _conclude(self) -> None:
        behind = [one for one in self._members.values() if is_older(one.release, VERSION)]
        for one in behind:
            self._say(
                f"warning: {one.name} was not named, and still has {one.release}; to upgrade it, "
                f"run: shoal node upgrade root@{one.address}"
            )
        if not behind:
            self._say(f"All nodes have {VERSION}.")
        compared = {id for id, machine in self._machines.items() if machine.facts.package}
        others = (m for m in self._members.values() if m.id not in compared and m not in behind)
        if names := ", ".join(sorted(one.name for one in others)):
            self._say(f"No package was examined on {names}, so another commit may run there.")
        if not self._changes_release or any(one.is_manager for one in behind):
            return
        if self._choice == "hold":
            self._say("The upgrade is on hold; to finalize it: shoal swarm update --upgrade finish")
        else:
            self._say(
                "In 10 minutes the upgrade is finalized, and new features work. To keep a "
                "downgrade possible for longer, run: shoal swarm update --upgrade hold"
            )


def _ask_each_host(manager: Client, request: Callable[[Client], T]) -> T:
    """Return a current answer. Only the client of SHOAL_HOST can have more than one host to try."""

    def attempt() -> T:
        manager.was_stale = False
        answer = request(manager)
        if manager.was_stale:
            raise ApiError(503, "the cluster has no leader; see: shoal why", Reason.NO_LEADER)
        return answer

    def is_retryable(error: Exception) -> bool:
        return len(manager.hosts) > 1 and is_interruption(error)

    return ManagerRetry(manager, is_retryable, limit_s=0).call(attempt)


def _may_be_manager(facts: MachineFacts) -> bool:
    return facts.is_manager or facts.state == "locked" or bool(facts.command and not facts.release)


def _choice_in(swarm: dict[str, Any]) -> str:
    return str((swarm["Spec"].get("Labels") or {}).get(UPGRADE, "auto"))


def _runs(info: dict[str, Any], version: str) -> bool:
    """Whether a daemon runs the code of `version`, or at least that release if it names no code."""
    if version == release_of(version):
        return not is_older(running_version(info), version)
    return is_same_code(running_version(info), version)
