"""Implements `shoal node recover`, which restores the volumes of a lost node on the others."""

import shlex
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, NamedTuple, NoReturn

import click

from cli.client.client import Client
from cli.client.errors import (
    ApiError,
    CliError,
    MalformedResponse,
    ServicesNotReady,
    ignore_not_found,
)
from cli.commands.volumes.volume_moves import machine_is_off_option, old_home_query, old_host_option
from cli.deploy.consent import has_terminal
from cli.machines import old_machine
from cli.machines.old_machine import Home
from cli.output import format as fmt
from cli.output.command_helpers import pass_client
from cli.output.views.local_volumes import is_unknown_api_path
from cli.waiting.service_progress import raise_unless_ready
from cli.waiting.stack_progress import DeployTimeout, wait_deployed
from cli.waiting.volume_move import VolumeMoveWatcher
from common.model.extension_labels import STACK

WAIT_S = 300.0  # for the other services, once the restored ones run
_PAUSED = ("paused", "rollback_paused")


class _Flags(NamedTuple):
    """What the user has typed, for the commands that this one advises."""

    node: str
    yes: bool
    is_off: bool
    old_host: str
    allow_empty: tuple[str, ...]

    @property
    def command(self) -> str:
        flags = ["--yes"] if self.yes else []
        flags += ["--machine-is-off"] if self.is_off else []
        flags += ["--old-host", self.old_host] if self.old_host else []
        flags += (word for name in self.allow_empty for word in ("--allow-empty", name))
        return shlex.join(("shoal", "node", "recover", *flags, self.node))


@click.command()
@click.option("-y", "--yes", is_flag=True, help="Do not ask.")
@click.option("--dry-run", is_flag=True, help="Change nothing; show the plan, and try the machine.")
@machine_is_off_option
@old_host_option
@click.option(
    "--allow-empty",
    metavar="VOLUME",
    multiple=True,
    help="Let this volume start empty if it has no backup. Its files stay on NODE.",
)
@click.argument("node")
@pass_client
def recover(
    client: Client,
    yes: bool,
    dry_run: bool,
    is_off: bool,
    old_host: str,
    allow_empty: tuple[str, ...],
    node: str,
) -> None:
    """Restore the volumes of a lost node on other nodes.

    Lists the volumes for which services wait, with the age of their backups, and asks once. What
    was written after these backups is missing afterwards; it stays on the disk of NODE.

    A volume with the label shoal.backup=off starts empty, except that of a database other than
    Redis. Any other one without a backup keeps its services and their volumes waiting for NODE,
    unless you name it with --allow-empty.

    A member of a group (shoal.replicated) that has a majority is not restored: a new member starts
    with an empty volume, and copies from the others.

    The machine may only be cut off. So this computer tries it first, and stops its tasks that have
    these volumes. If it does not answer, you have to state that it is switched off.

    The command ends when the services run and their routes answer. It exits with 1 if a volume is
    left waiting, such as one without a backup.
    """
    query = old_home_query(old_host, is_off=is_off) | {"allowEmpty": list(allow_empty)}
    home = _fetch_plan(client, node, query)
    _warn_of_unused_names(home, allow_empty)
    if not home["Volumes"]:
        click.echo(f"No service waits for a volume on {home['Hostname']}.")
        return
    old_machine.show_volumes(home["Volumes"])
    given = _Flags(node, yes=yes, is_off=is_off, old_host=old_host, allow_empty=allow_empty)
    if not _restored(home):
        raise CliError(f"no volume of {home['Hostname']} can be restored{_way_on(home, given)}")
    daemon = _find_old_daemon(client, home, old_host)
    is_unknown = daemon is None and not (is_off or home["HasLeft"])
    if dry_run:
        _report_dry_run(home, given, is_unknown=is_unknown)
        return
    _confirm(home, given, is_unknown=is_unknown)
    if daemon is not None:
        old_machine.stop_writers(daemon, home)
    _show_dns_advice(client, home)  # first, so that the change spreads during the restore
    waits = _describe_waits(home, given._replace(is_off=is_off or is_unknown))
    _carry_out(client, home, query, waits)


def _carry_out(client: Client, home: Home, query: dict[str, object], waits: Sequence[str]) -> None:
    """Restore the volumes, and wait for the services. If they fail, the error ends with `waits`."""
    broken = _broken_before(client, _services(_restored(home)))
    advice: list[str] = []
    try:
        _restore(client, home, query)
    except ServicesNotReady as error:
        if not _are_restored(client, home):
            raise
        if not broken:
            _raise_not_ready(error, waits)
        reason, *advice = str(error).splitlines()  # the advice has to come last
        click.echo(f"Warning: {reason}", err=True)
    try:
        _wait_for_stacks(client, home, broken)
    except (ServicesNotReady, DeployTimeout) as error:
        _raise_not_ready(error, (*advice, *waits))
    if waits:
        raise CliError("\n".join((*waits, *advice)))
    _report_success(client, home, broken, advice)


def _restore(client: Client, home: Home, query: dict[str, object]) -> None:
    """Start the restore, and print its steps. A failed restore also raises ServicesNotReady."""
    restored = _restored(home)
    targets = [f"{volume['Name']}={volume['To']}" for volume in restored]
    query = query | {"to": targets, "stopped": [home["NodeID"]]}
    followed = min(restored, key=lambda volume: bool(volume.get("IsEmptied")))
    title = f"{home['Hostname']}'s volumes"
    watcher = VolumeMoveWatcher(client, followed["Name"], "restore", title=title)
    watcher.start("POST", f"/shoal/nodes/{home['NodeID']}/recover", query, detach=False)


def _are_restored(client: Client, home: Home) -> bool:
    """Whether the leader confirms that no service waits for the restored volumes any more."""
    try:
        plan = ignore_not_found(lambda: _fetch_plan(client, home["NodeID"], {}))
    except (CliError, OSError, MalformedResponse):  # must not replace the caller's verdict
        return False
    if plan is None:  # a removed node is known only as long as it is the home of a volume
        return True
    waiting = {volume["Name"] for volume in plan["Volumes"]}
    return waiting.isdisjoint(volume["Name"] for volume in _restored(home))


def _raise_not_ready(error: CliError, lines: Sequence[str]) -> NoReturn:
    """Raise `error` with further lines. It is the same object, so it keeps its exit code."""
    click.echo("The backups are restored, but not all services are ready.")
    error.args = ("\n".join((str(error), *lines)),)
    raise error


def _warn_of_unused_names(home: Home, allow_empty: Iterable[str]) -> None:
    for name in sorted({*allow_empty} - {volume["Name"] for volume in home["Volumes"]}):
        reason = f"no service waits for it on {home['Hostname']}"
        click.echo(f"Warning: --allow-empty {name}: {reason}", err=True)


def _find_old_daemon(client: Client, home: Home, old_host: str) -> Client | None:
    """Return the daemon of the lost node if it answers, and tell the user so."""
    if home["HasLeft"]:
        return None
    daemon = old_machine.find_daemon(client, home, old_host)
    if daemon is not None:
        name = home["Hostname"]
        click.echo(f"{name} runs at {daemon.host}. If you repair its network, nothing is lost.")
    return daemon


def _report_dry_run(home: Home, given: _Flags, *, is_unknown: bool) -> None:
    if is_unknown:
        click.echo(f"Warning: {old_machine.describe_unknown_state(home)}", err=True)
    click.echo(f"Nothing was changed{_way_on(home, given) or '.'}")


def _report_success(
    client: Client, home: Home, broken: Collection[str], advice: Sequence[str]
) -> None:
    short = _services(_left(home))
    but = f", except for members of {fmt.truncated_list(sorted(short))}" if short else ""
    stopped = _stopped_stacks(client, _services(_restored(home)))
    if not (broken or stopped):
        click.echo(f"The services of {home['Hostname']} run again{but}.")
        return
    click.echo(f"The volumes of {home['Hostname']} are restored{but}.")
    for stack in stopped:
        click.echo(f"To start the stopped services of {stack}, run: shoal stack start {stack}")
    if broken:
        names = fmt.truncated_list(sorted(broken))
        warning = f"not checked, because an update had failed before: {names}; see: shoal why"
        click.echo("\n".join((f"Warning: {warning}", *advice)), err=True)


def _restored(home: Home) -> list[Mapping[str, Any]]:
    """Return the volumes for which the plan has a new node."""
    return [volume for volume in home["Volumes"] if volume["To"]]


def _left(home: Home) -> list[Mapping[str, Any]]:
    return [volume for volume in home["Volumes"] if not volume["To"]]


def _needed(home: Home) -> list[Mapping[str, Any]]:
    """Return the volumes that are left on the node, except those of members of a working group."""
    return [volume for volume in _left(home) if not volume.get("Group")]


def _describe_waits(home: Home, given: _Flags) -> list[str]:
    """Return the line about the volumes that are needed but not restored, if there are any."""
    if not (needed := _needed(home)):
        return []
    done = {volume["Name"] for volume in _restored(home)}
    rest = tuple(volume for volume in given.allow_empty if volume not in done)
    way = _way_on(home, given._replace(allow_empty=rest)) or "; see: shoal why"
    names = fmt.truncated_list([volume["Name"] for volume in needed])
    return [f"services still wait for {names}{way}"]


def _stopped_stacks(client: Client, restored: Collection[str]) -> list[str]:
    specs = (service["Spec"] for service in client.get("/services") if service.get("StoppedAt"))
    return sorted({_stack_of(spec) or "" for spec in specs if spec["Name"] in restored} - {""})


def _broken_before(client: Client, restored: Collection[str]) -> set[str]:
    """Return the services in and beside `restored` that have a problem which no restore ends."""
    services = client.get("/services")
    stack_of = {one["Spec"]["Name"]: _stack_of(one["Spec"]) for one in services}
    stacks = {stack_of.get(name) for name in restored} - {None}
    failed: set[str] = {
        problem["Name"]
        for problem in (client.get("/shoal/problems") if stacks else ())
        if (problem["Kind"], problem["Severity"]) == ("stack", "error")
    }
    broken = {name for stack in failed if stack in stacks for name in _last_changed(client, stack)}
    for service in services:
        name = service["Spec"]["Name"]
        state = (service.get("UpdateStatus") or {}).get("State")
        # The update of a restored service may only have waited for its volume.
        has_reason = name in restored or service.get("StoppedAt")
        is_stuck = state in _PAUSED or (state == "updating" and not has_reason)
        if is_stuck and (name in restored or stack_of[name] in stacks):
            broken.add(name)
    return broken


def _last_changed(client: Client, stack: str) -> list[str]:
    """Return the services that the last deployment has changed. It excuses no others."""
    deployments = client.get(f"/shoal/stacks/{stack}/deployments")["Deployments"]
    return [one["Name"] for last in deployments[:1] for one in last["Services"] if one["IsChanged"]]


def _stack_of(spec: Mapping[str, Any]) -> str | None:
    labels: Mapping[str, str] = spec.get("Labels") or {}
    return labels.get(STACK)


def _services(volumes: Iterable[Mapping[str, Any]]) -> set[str]:
    return {service for volume in volumes for service in volume["Services"]}


def _way_on(home: Home, given: _Flags) -> str:
    """Return the end of a sentence with the command for the volumes without a backup, or ""."""
    names = [one["Name"] for one in home["Volumes"] if one.get("IsEmptied") and not one["To"]]
    if not names:
        return ""
    again = given._replace(allow_empty=(*given.allow_empty, *names))
    return (
        f". Start {home['Hostname']}; or, to go on without the files of {', '.join(names)}: "
        f"{again.command}"
    )


def _fetch_plan(client: Client, node: str, query: dict[str, object]) -> Home:
    try:
        plan: Home = client.call("GET", f"/shoal/nodes/{node}/recover", query=query, patient=True)
    except ApiError as error:
        if is_unknown_api_path(error):
            raise CliError(
                "this command needs release 0.6.0 on the managers; see: shoal backup restore --help"
            ) from error
        raise
    return plan


def _confirm(home: Home, given: _Flags, *, is_unknown: bool) -> None:
    """Ask the only question. Raises CliError without a confirmation."""
    unattended = given._replace(yes=True, is_off=given.is_off or is_unknown).command
    if is_unknown and (given.yes or not has_terminal()):
        raise CliError(f"{old_machine.unknown_state_error(home)}: {unattended}")
    if given.yes:
        return
    if not has_terminal():
        raise CliError(
            f"nothing was restored; to go on without a terminal, add --yes: {unattended}"
        )
    if is_unknown:
        click.echo(f"Warning: {old_machine.describe_unknown_state(home)}.", err=True)
        question = f"Switch {home['Hostname']} off at your provider. To restore, then type 'off'"
        is_confirmed = click.prompt(question, default="", show_default=False, err=True) == "off"
    else:
        is_confirmed = click.confirm("Restore them?", err=True)
    if not is_confirmed:
        raise CliError("nothing was restored")


def _show_dns_advice(client: Client, home: Home) -> None:
    hosts = sorted({route["Host"] for route in client.get("/shoal/routes")} - {""})
    if hosts:
        addresses = f" ({', '.join(home['Addresses'])})" if home["Addresses"] else ""
        click.echo(
            f"Remove the addresses of {home['Hostname']}{addresses} from the DNS records of "
            f"{fmt.truncated_list(hosts)}."
        )


def _wait_for_stacks(client: Client, home: Home, broken: set[str]) -> None:
    """Wait for the stacks of the restored services, since a database has no route itself.

    A stack with a service that still waits for a volume cannot become ready.
    """
    restored = _services(_restored(home))
    waiting = _services(_needed(home))
    skipped = _services(_left(home)) | broken
    specs = [service["Spec"] for service in client.get("/services")]
    stack_of = {spec["Name"]: _stack_of(spec) for spec in specs}
    stacks = {stack_of.get(name) for name in restored} - {None}
    stacks -= {stack_of.get(name) for name in waiting}
    alone = {name for name in restored if stack_of.get(name) is None}
    names = [
        spec["Name"]
        for spec in specs
        if stack_of[spec["Name"]] in stacks or spec["Name"] in alone
        if spec["Mode"].keys() & {"Replicated", "Global"} and spec["Name"] not in skipped
    ]
    if names:
        raise_unless_ready(client, wait_deployed(client, names, timeout_s=WAIT_S, quiet=False))
