"""Implements the commands of `shoal service` that create and change services."""

from __future__ import annotations

import copy
import os
from typing import TYPE_CHECKING, Any

import click

from cli.client.client import Client
from cli.client.errors import ApiError, CliError
from cli.client.service_specs import read_for_update
from cli.commands.services.secret import resolve_secret_flags
from cli.flags import flag_types
from cli.flags.command_suggestions import move_options_before_image
from cli.flags.option_groups import GroupedCommand, combine_options
from cli.flags.resolve_image import no_resolve_option, pin_image_digest
from cli.flags.service.options import add_create_flags, add_update_flags
from cli.flags.service.removals import unmatched_removals
from cli.flags.service.spec import apply_scale_flags, apply_update_flags, spec_from_flags
from cli.output import format as fmt
from cli.output.command_helpers import (
    explicit_flags,
    no_wait_option,
    pass_client,
    quiet_wait_option,
)
from cli.output.views.dry_run_plan import dry_run_option, show_plan
from cli.waiting.service_progress import wait_converged
from cli.waiting.trial_addresses import fetch_trial_ports, show_ports

if TYPE_CHECKING:
    from cli.client.api_types import Service


# The options that say how `create` and `update` do their work, such as --detach.
sending_options = combine_options(
    click.option(
        "--with-registry-auth",
        is_flag=True,
        help="Let the nodes use your registry credentials to pull the image.",
    ),
    no_resolve_option,
    no_wait_option,
    quiet_wait_option,
    dry_run_option,
)
_ID_PREFIX_MIN = 8
_SENDING = ("with_registry_auth", "no_resolve_image", "detach", "quiet", "dry_run")


@click.command(cls=GroupedCommand, context_settings={"allow_interspersed_args": False})
@sending_options
@add_create_flags
@click.argument("image", required=False)
@click.argument("command", nargs=-1, type=click.UNPROCESSED)
@click.pass_context
def create(ctx: click.Context, /, **_: Any) -> None:
    """Create a service that runs IMAGE on the cluster.

    COMMAND replaces the default arguments of the image.
    """
    client: Client = ctx.obj
    flags = _with_image(explicit_flags(ctx), required=True)
    arguments = flags.get("args", [])
    # Warn if a long option of `create` comes after the image. Ignore short ones such as -p and -e,
    # because many programs have them, too.
    is_long = bool(arguments) and arguments[0].startswith("--")
    if is_long and (right := move_options_before_image(ctx.command, flags["image"], arguments)):
        why = f"{arguments[0]} comes after the image, so the container gets it"
        others = "… " if flags.keys() - {"image", "args"} else ""
        text = f"Warning: {why}. As an option: shoal service create {others}{right}"
        click.echo(text, err=True)
    spec = spec_from_flags(flags, dict(os.environ))
    for kind in ("secret", "config"):
        if texts := flags.get(kind):
            found = resolve_secret_flags(client, kind, texts)
            spec["TaskTemplate"]["ContainerSpec"][f"{kind.capitalize()}s"] = found
    if not flags.get("no_resolve_image"):
        pin_image_digest(client, spec["TaskTemplate"])
    if output := ctx.params["dry_run"]:
        plan = client.post("/services/create", spec, headers=_login(spec, flags), dryRun=True)
        show_plan(plan, output)
        return
    answer = client.post("/services/create", spec, headers=_login(spec, flags))
    fmt.show_warnings(answer)
    click.echo(answer["ID"])
    _wait(client, answer["ID"], flags, revision=1)


@click.command(cls=GroupedCommand)
@sending_options
@add_update_flags
@click.argument("ref", metavar="SERVICE")
@click.pass_context
def update(ctx: click.Context, /, **_: Any) -> None:
    """Change a service, and replace its tasks step by step.

    Usually, tasks are only replaced if the change affects them. Options that you do not give stay
    as they are. Some settings can be removed with an empty value, as in --autoscale ''. An option
    such as --env-rm that matches nothing gives a warning.
    """
    client: Client = ctx.obj
    flags = explicit_flags(ctx)
    dry: str | None = ctx.params["dry_run"]
    if flags.get("rollback"):
        if flags.keys() - {"ref", "rollback", *_SENDING}:
            raise click.UsageError(
                "--rollback cannot be combined with other changes: roll back first, then update"
            )
        found = client.get(f"/services/{flags['ref']}")
        login = _rollback_login(client, found, flags)
        revision = _roll_back(client, found, dry, login)
    else:
        found = read_for_update(client, flags["ref"])
        if "args" in flags:
            flags["args"] = flag_types.split_command("--args", flags["args"])
        _resolve_removals(ctx, found, flags)
        for kind in ("secret", "config"):
            if texts := flags.get(f"{kind}_add"):
                flags[f"{kind}_add"] = resolve_secret_flags(client, kind, texts)
        unchanged = apply_update_flags(copy.deepcopy(found["Spec"]), {}, {})
        spec = apply_update_flags(found["Spec"], flags, dict(os.environ))
        if "image" in flags and not flags.get("no_resolve_image"):
            pin_image_digest(client, spec["TaskTemplate"])
        revision = _send(client, found, spec, dry, login=_login(spec, flags))
        if "image" not in flags and spec["TaskTemplate"] == unchanged["TaskTemplate"]:
            revision = None  # its tasks are those of an earlier command
    if dry:
        return
    click.echo(flags["ref"])
    _wait(client, found["ID"], flags, revision)


@click.command()
@click.option(
    "--to",
    type=int,
    metavar="REVISION",
    help="Return to this revision; `service history` lists them (default: the previous one).",
)
@no_wait_option
@quiet_wait_option
@dry_run_option
@click.argument("ref", metavar="SERVICE")
@pass_client
def rollback(
    client: Client, to: int | None, detach: bool, quiet: bool, dry_run: str | None, ref: str
) -> None:
    """Return a service to the spec before its last update.

    As in Docker, `service scale` counts as an update. To go further back, use --to.
    """
    found = client.get(f"/services/{ref}")
    if to is None:
        revision = _roll_back(client, found, dry_run)
    else:
        revision = _send(client, found, found["Spec"], dry_run, rollback_to=to)
    if dry_run:
        return
    click.echo(ref)
    _wait(client, found["ID"], {"detach": detach, "quiet": quiet, "rollback": True}, revision)


@click.command()
@no_wait_option
@quiet_wait_option
@dry_run_option
@click.argument("targets", metavar="SERVICE=REPLICAS...", nargs=-1, required=True)
@pass_client
def scale(
    client: Client, detach: bool, quiet: bool, dry_run: str | None, targets: tuple[str, ...]
) -> None:
    """Set the number of tasks of services.

    Works for replicated services and replicated jobs. A job runs again.
    """
    changed, wanted = [], []
    if len(targets) == 2 and "=" not in targets[0] and targets[1].isdecimal():
        raise click.UsageError(f"write {'='.join(targets)}, without a space")
    for target in targets:  # check all of them before the first change
        ref, _, text = target.partition("=")
        if not text.isdecimal():
            raise click.BadParameter(f"{target!r}: write SERVICE=REPLICAS, as in web=5")
        wanted.append((ref, int(text)))
    for ref, count in wanted:
        found = read_for_update(client, ref)
        stays_paused = _is_paused_at(found, count)
        if not apply_scale_flags(found["Spec"]["Mode"], {"replicas": count}):
            raise CliError(
                f"{ref} is global and cannot be scaled: it runs one task on each node that matches "
                "its constraints"
            )
        if stays_paused:  # an update that changes nothing would resume it
            click.echo(f"{ref} has that number already; its update stays paused", err=True)
        else:
            _send(client, found, found["Spec"], dry_run)
        if dry_run:
            continue
        click.echo(f"{ref} scaled to {count}")
        changed.append(found["ID"])
    for service_id in changed:
        _wait(client, service_id, {"detach": detach, "quiet": quiet})


def _is_paused_at(service: dict[str, Any], replicas: int) -> bool:
    state = (service.get("UpdateStatus") or {}).get("State")
    is_same = service["Spec"]["Mode"].get("Replicated") == {"Replicas": replicas}
    return is_same and state in ("paused", "rollback_paused")


def _with_image(flags: dict[str, Any], *, required: bool) -> dict[str, Any]:
    """Return `flags` with the image and its arguments, which the user can give in several ways."""
    option = flags.pop("image_flag", None)
    image = option or flags.get("image")
    arguments = list(flags.pop("command", ()))
    if option and "image" in flags:
        arguments.insert(0, flags["image"])
    if required and not image:
        raise click.UsageError("name the image: shoal service create [OPTIONS] IMAGE [COMMAND]...")
    if text := flags.pop("command_flag", None):
        arguments = [*flag_types.split_command("--command", text), *arguments]
    flags["image"] = image
    if arguments:
        flags["args"] = arguments
    return flags


def _resolve_removals(ctx: click.Context, found: Service, flags: dict[str, Any]) -> None:
    """Give the --*-rm flags the names that the spec has, and warn of those that match nothing.

    That is no error, so that a script can run twice.
    """
    client: Client = ctx.obj
    spec, options = found["Spec"], {option.name: option for option in ctx.command.params}
    for parameter, value in list(unmatched_removals(spec, flags)):
        names = _stored_names(client, spec, parameter, value)
        flags[parameter] = (*flags[parameter], *names)
        if len(list(unmatched_removals(spec, {parameter: names}))) == len(names):
            option = options[parameter]
            form = getattr(option, "metavar", "")
            text = (
                f"{option.opts[0]} {value} removes nothing, as it matches no {form} of "
                f"{spec['Name']}; see: shoal service inspect {spec['Name']}"
            )
            fmt.show_warnings({"Warnings": [text]})


def _stored_names(
    client: Client, spec: dict[str, Any], parameter: str, value: str
) -> tuple[str, ...]:
    """Return how `spec` may refer to the network, secret or config with the name or id `value`."""
    kind = parameter.removesuffix("_rm")
    if kind == "network":
        return (_network_id(client, value),)
    if kind not in ("secret", "config") or not all(value.split("/")):  # as from an unset variable
        return ()
    try:
        meant = client.get(f"/{kind}s/{value}")
    except ApiError:  # it is gone, or the caller may not see it
        return ()
    # The short name of a secret that is gone may happen to begin the id of another one.
    if meant["Spec"]["Name"].lower() != value.lower() and len(value) < _ID_PREFIX_MIN:
        return ()
    title = kind.capitalize()
    files = spec["TaskTemplate"].get("ContainerSpec", {}).get(f"{title}s") or ()
    return tuple({file[f"{title}Name"] for file in files if file[f"{title}ID"] == meant["ID"]})


def _roll_back(
    client: Client, found: Service, dry_run: str | None, login: dict[str, str] | None = None
) -> int | None:
    """Return to the previous spec, and say so if that undoes only a scaling or a rotation.

    The result is that of `_send`.
    """
    spec, previous = found["Spec"], found.get("PreviousSpec")
    note = ""
    if previous and previous != spec and previous | {"Mode": spec.get("Mode")} == spec:
        note = "this undoes only the last change, that of the number of tasks"
        now, *earlier = client.get(f"/services/{found['ID']}/history")
        if earlier and now["Cause"] == "update":
            back = f"shoal service rollback --to {earlier[0]['Revision']} {spec['Name']}"
            note += f". To undo the update before it: {back}"
    elif previous and previous != spec and _without_file_ids(previous) == _without_file_ids(spec):
        note = "this undoes only the last change, so the replaced secret or config is in use again"
    revision = _send(client, found, spec, dry_run, rollback="previous", login=login)
    if note:
        click.echo(f"Note: {note}", err=True)
    return revision


def _without_file_ids(spec: dict[str, Any]) -> dict[str, Any]:
    template = spec.get("TaskTemplate", {})
    container = dict(template.get("ContainerSpec", {}))
    for kind in ("Secret", "Config"):
        container[f"{kind}s"] = [one | {f"{kind}ID": ""} for one in container.get(f"{kind}s") or ()]
    return spec | {"TaskTemplate": template | {"ContainerSpec": container}}


def _send(
    client: Client,
    found: Service,
    spec: dict[str, Any],
    dry_run: str | None = None,
    *,
    rollback: str | None = None,
    rollback_to: int | None = None,
    login: dict[str, str] | None = None,
) -> int | None:
    """Send an update of a service. With `dry_run`, only show its effects.

    Return the revision that the service has then. Leaders before 0.9.0 do not name it.
    """
    answer = client.post(
        f"/services/{found['ID']}/update",
        spec,
        version=found["Version"]["Index"],
        rollback=rollback,
        rollbackTo=rollback_to,
        headers=login,
        **({"dryRun": True} if dry_run else {}),
    )
    if dry_run:
        show_plan(answer, dry_run)
        return None
    fmt.show_warnings(answer)
    revision: int | None = (answer or {}).get("Revision")
    return revision


def _login(spec: dict[str, Any], flags: dict[str, Any]) -> dict[str, str]:
    """Return the header with the user's login for the image's registry.

    Return {} without --with-registry-auth, or if the user is not logged in.
    """
    if not flags.get("with_registry_auth"):
        return {}
    # Imported here, because the import is slow.
    from cli.client.registry_auth import registry_auth_header

    image = spec["TaskTemplate"]["ContainerSpec"]["Image"]
    found = registry_auth_header(image)
    if not found:  # only a warning, because public images need no login
        click.echo(f"Warning: you are not logged in to the registry of {image}", err=True)
    return found


def _rollback_login(client: Client, found: Service, flags: dict[str, Any]) -> dict[str, str]:
    """Return the header of `_login` for the image that a rollback restores."""
    if not flags.get("with_registry_auth") or not (previous := found.get("PreviousSpec")):
        return {}
    from common.docker.image_reference import parse  # imported here, because the import is slow

    if previous == found["Spec"]:
        # The leader then chooses a revision, whose registry must not get the login of another.
        specs = (one["Spec"] for one in client.get(f"/services/{found['ID']}/history"))
        if len({parse(spec["TaskTemplate"]["ContainerSpec"]["Image"]).host for spec in specs}) > 1:
            why = "the service's revisions have images of several registries"
            click.echo(f"Warning: the rollback uses the stored login, as {why}", err=True)
            return {}
    return _login(previous, flags)


def _wait(
    client: Client, service_id: str, flags: dict[str, Any], revision: int | None = None
) -> None:
    if not flags.get("detach"):
        wait_converged(
            client,
            service_id,
            quiet=bool(flags.get("quiet")),
            rollback=bool(flags.get("rollback")),
            forced=bool(flags.get("force")),
            revision=revision,
        )
    ports = fetch_trial_ports(client)
    if ports and not flags.get("quiet"):
        name = client.get(f"/services/{service_id}")["Spec"]["Name"]
        # They go to stderr, because scripts read the id from stdout.
        show_ports((port for port in ports if port["Owner"] == name), err=True)


def _network_id(client: Client, name: str) -> str:
    return str(client.get(f"/networks/{name}")["Id"])
