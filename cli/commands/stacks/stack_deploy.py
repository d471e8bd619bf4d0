"""Implements `shoal stack deploy` and `shoal stack plan`."""

import json
from http import HTTPStatus
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from cli.client.client import Client
from cli.client.errors import ApiError, CliError
from cli.client.prefetch import Prefetch
from cli.commands.stacks import compose_options
from cli.commands.stacks.stack_deployments import (
    WaitOptions,
    check_result_format,
    follow_deployment,
    git_commit_summary,
    git_user_name,
    waiting_options,
)
from cli.commands.stacks.stack_mount_paths import path_options
from cli.flags.compose_flags import apply_up_flags, up_flags
from cli.flags.option_groups import GroupedCommand, combine_options, option_group
from cli.flags.resolve_image import resolve_option
from cli.output import format as fmt
from cli.output.command_helpers import OutputFormat, pass_client
from cli.output.timestamps import format_timestamp
from cli.output.views.dry_run_plan import show_plan, with_unbuilt_images
from cli.project_paths.conflict_choices import conflict_option
from cli.project_paths.volume_renames import rename_option
from cli.waiting.deployment import (
    fetch_history,
    last_deployment_number,
    show_object_changes,
    start_deployment,
)
from common.reason_codes import Reason

if TYPE_CHECKING:
    from cli.client.api_types import DeploymentStarted
    from cli.commands.stacks.stack_builds import ScannedSources
    from cli.commands.stacks.stack_project import LoadedStack

_IMAGES = "Images and builds"
_SPECIAL = "Previews and Docker's socket"
_renew_option = option_group(
    "Mounted files and volumes",
    click.option(
        "-V",
        "--renew-anon-volumes",
        is_flag=True,
        help="Give the services new anonymous volumes, and set the old ones aside. Stateful "
        "services keep theirs.",
    ),
)

# The fields of `ProjectOptions`
_project_options = combine_options(
    compose_options.file_options,
    compose_options.prune_option,
    click.option("--no-deps", is_flag=True, help="Leave out what the named services depend on."),
    option_group(
        "Stored variables",
        compose_options.keep_env_option,
        compose_options.overwrite_option,
        compose_options.reset_env_option,
        compose_options.env_from_option,
        compose_options.trust_option,
    ),
    option_group("Mounted files and volumes", path_options, rename_option, conflict_option),
    option_group(
        _IMAGES,
        resolve_option,
        compose_options.images_from_option,
        compose_options.build_option,
        compose_options.pull_option,
    ),
    option_group(_SPECIAL, compose_options.socket_option),
    click.argument("name", metavar="[STACK]", required=False),
    click.argument("services", metavar="[SERVICE]...", nargs=-1),
)


@click.command(cls=GroupedCommand)
@_project_options
@click.option(
    "-m",
    "--message",
    metavar="TEXT",
    help="Describe the deployment in the history (default: the git commit and its subject).",
)
@click.option(
    "--rollback-on-failure",
    is_flag=True,
    help="If the deployment fails, go back to the last good one. The exit code is still 1.",
)
@_renew_option
@option_group("Confirmation", compose_options.accept_option)
@option_group(
    _IMAGES,
    click.option("--rebuild", is_flag=True, help="Build even if no source has changed."),
    click.option("--no-cache", is_flag=True, help="Like --rebuild, and run every step again."),
    click.option(
        "--with-registry-auth",
        is_flag=True,
        help="Let the nodes use your registry credentials to pull the images.",
    ),
)
@option_group(_SPECIAL, compose_options.expires_option)
@option_group(
    "Waiting and output",
    compose_options.no_compare_option,
    waiting_options,
    click.option(
        "--format",
        "output",
        type=OutputFormat("text"),
        default="text",
        metavar="text|json|TEMPLATE",
        help="Print only the result of --json, or a Go template of it, such as "
        "'{{.Deployment.Number}}' (default: text).",
    ),
)
@up_flags
@pass_client
def deploy(
    client: Client,
    /,
    accept_losses: bool,
    expires: str | None,
    renew_anon_volumes: bool,
    rebuild: bool,
    no_cache: bool,
    message: str | None,
    rollback_on_failure: bool,
    no_compare: bool,
    with_registry_auth: bool,
    output: str,
    **options: Any,
) -> None:
    """Create or update a stack from compose files.

    Checks the whole stack, asks before anything is lost, and builds the images, before it changes
    anything. One-time services, such as migrations, run before the services that wait for them get
    their new code. Without --detach, the exit code is 0 only if the whole deployment runs.

    With SERVICE, builds and changes only those services and what they depend on, and removes none.
    It first waits for a running deployment of other services, also with --detach.

    The stack remembers --file, --env-file, --profile, --build and --no-prune, as defaults. This
    computer remembers --keep-env for the checkout, until one of its env files changes.
    """
    apply_up_flags(options)
    if options["images_from"] and (rebuild or no_cache):
        raise click.UsageError("--images-from builds nothing; leave out --rebuild and --no-cache")
    client.start_ssh_login()
    # Imported here, as only these commands need YAML.
    from cli.commands.stacks.stack_project import ProjectOptions, load_stack
    from cli.deploy import consent, kept_variables, preflight
    from cli.deploy.turn import Turn

    waiting = WaitOptions(**{field: options.pop(field) for field in WaitOptions._fields})
    if output != "text":
        check_result_format(output)
        waiting = waiting._replace(as_json=True)
    turn = Turn(waiting.timeout / fmt.SECOND_NS, quiet=waiting.is_quiet)

    def prepare() -> tuple["LoadedStack", dict[str, Any]]:
        with client.waiting_for_leader():
            loaded = load_stack(
                client,
                ProjectOptions(**options),
                is_plan=False,
                quiet=waiting.is_quiet,
                verbose=waiting.verbose,
                recalls_keep_env=not accept_losses,
                turn=turn,
            )
            spec, deployed = loaded.stack.spec, loaded.checkout.deployed
            if expires is not None:
                loaded.request["Expires"] = _checked_lifetime(expires, deployed.release)
            if renew_anon_volumes:
                loaded.request["RenewAnonVolumes"] = _services_to_renew(loaded, options["services"])
            if no_cache:
                loaded = _without_cache(loaded)
            scan = _start_scan(client, loaded, rebuild=rebuild)
            losses = preflight.check(client, loaded.request, may_wait=waiting.detach)
            accepted = consent.confirm(
                [*losses, *loaded.losses],
                loaded.doubts,
                is_accepted=accept_losses,
                keeps_env=loaded.keeps_env,
            )
        if consent.has_terminal() and (losses or loaded.losses or loaded.doubts):
            scan = None  # the user may have edited files before answering the question
        title = message
        if loaded.source is not None and message is None:
            title = f"from {loaded.source.title}"  # the checkout may be of another commit
        directory = loaded.checkout.project.root
        description = Prefetch(lambda: _describe(directory, title))
        _provide_images(client, loaded, waiting, scan, rebuild=rebuild)
        if with_registry_auth:
            spec["Credentials"] = _logins(loaded.stack.pulled)
        request = loaded.request | consent.acceptance(losses if accepted else ())
        request |= {
            **description.result(),
            "After": last_deployment_number(deployed.history),
            "RollbackOnFailure": rollback_on_failure,
            "Notes": loaded.note_digests,
        }
        return loaded, request | ({"NoCompare": True} if no_compare else {})

    started = None
    while started is None:
        loaded, request = prepare()
        if turn.take(client, loaded.checkout.deployed.history, request):
            started = _start(client, request, is_partial=bool(options["services"]))
    stack = loaded.stack.spec["Name"]
    if options["keep_env"]:
        kept_variables.remember(loaded.checkout)
    if not waiting.is_quiet:
        _note_expiry(stack, expires, loaded.checkout.deployed.expires_at)
    style = "json" if output == "text" else output
    follow_deployment(client, stack, started, waiting, style, may_be_brief=True)


def _note_expiry(stack: str, expires: str | None, stored_at: str) -> None:
    from common.model.stack import NEVER

    if expires and expires.lower() != NEVER:
        click.echo(f"Note: {stack} and its volumes will be removed in {expires}", err=True)
    if expires is None and stored_at:
        click.echo(
            f"Note: {stack} and its volumes will still be removed at "
            f"{format_timestamp(stored_at)}; to change that, add: --expires TIME|never",
            err=True,
        )


def _start(
    client: Client, request: dict[str, Any], *, is_partial: bool
) -> "DeploymentStarted | None":
    """Return None if a partial deployment has to be prepared again, as another has come first."""
    stack = request["Stack"]["Name"]
    try:
        return start_deployment(client, f"/shoal/stacks/{stack}/deployments", request)
    except ApiError as error:
        if not is_partial or error.status != HTTPStatus.CONFLICT:
            raise
        if last_deployment_number(fetch_history(client, stack)) <= request["After"]:
            raise
    return None


def _describe(directory: Path, message: str | None) -> dict[str, str]:
    """Return the fields that describe a deployment in the history."""
    if message is None:
        message = git_commit_summary(directory)
    return {"Message": message, "Author": git_user_name(directory)}


def _services_to_renew(loaded: "LoadedStack", named: tuple[str, ...]) -> list[str]:
    """Return the full names of the `named` services, without their dependencies, or of all."""
    from common.release_versions import is_older

    release = loaded.checkout.deployed.release
    if not release or is_older(release, "0.8.0"):
        raise CliError(
            "--renew-anon-volumes needs release 0.8.0 on all managers; to upgrade them, run: "
            "shoal node upgrade"
        )
    spec = loaded.stack.spec
    names = [service["Name"] for service in spec["Services"]]
    chosen = {*named, *(f"{spec['Name']}_{name}" for name in named)}
    return [name for name in names if name in chosen or not named]


def _checked_lifetime(expires: str, release: str) -> str:
    if not expires:  # probably an unset variable
        raise click.UsageError("--expires is empty; write a duration such as 7d, or leave it out")
    if not release:
        raise CliError("--expires needs release 0.6.0 on all managers")
    return expires.lower()


def _without_cache(loaded: "LoadedStack") -> "LoadedStack":
    from msgspec.structs import replace

    builds = {name: replace(build, no_cache=True) for name, build in loaded.stack.builds.items()}
    return loaded._replace(stack=loaded.stack._replace(builds=builds))


def _start_scan(
    client: Client, loaded: "LoadedStack", *, rebuild: bool
) -> "Prefetch[ScannedSources] | None":
    """Begin to read the sources, so that this overlaps the round trip of the leader's check."""
    stack = loaded.stack
    if not stack.builds or not client.is_remote:
        return None
    from cli.commands.stacks.stack_builds import scan_sources

    deployed = loaded.checkout.deployed.services
    return Prefetch(lambda: scan_sources(client, stack.spec, stack.builds, deployed, again=rebuild))


def _provide_images(
    client: Client,
    loaded: "LoadedStack",
    how: WaitOptions,
    scan: "Prefetch[ScannedSources] | None",
    *,
    rebuild: bool,
) -> None:
    from cli.deploy import promotion

    with client.waiting_for_leader(same_manager=True):
        if loaded.stack.builds:
            _build(client, loaded, how, scan, rebuild=rebuild)
        if loaded.source is not None:
            promotion.secure_shared_images(client, loaded.stack.spec, loaded.source)


def _build(
    client: Client,
    loaded: "LoadedStack",
    how: WaitOptions,
    scan: "Prefetch[ScannedSources] | None",
    *,
    rebuild: bool,
) -> None:
    from cli.commands.stacks import stack_builds

    stack_builds.build_stack_images(
        client,
        loaded.stack.spec,
        loaded.stack.builds,
        loaded.checkout.deployed.services,
        again=rebuild,
        quiet=how.is_quiet,
        verbose=how.verbose,
        scanned=scan.result() if scan else None,
    )


@click.command(cls=GroupedCommand)
@_project_options
@_renew_option
@compose_options.verbose_option
@click.option("--json", "as_json", is_flag=True, help="Print the plan as JSON.")
@pass_client
def plan(
    client: Client, /, renew_anon_volumes: bool, verbose: bool, as_json: bool, **options: Any
) -> None:
    """Show what `stack deploy` would change.

    Lists what would be created, changed, removed and lost, and on which nodes the tasks would run.
    Builds nothing, but names the services that would be built. For a new stack, it also shows what
    `stack inspect` will. The exit code is 1 if the deployment is known to fail.
    """
    from cli.commands.stacks.stack_project import ProjectOptions, load_stack
    from cli.deploy import consent, preflight, stack_images
    from cli.output.views.stack_decisions import format_decisions

    with client.waiting_for_leader():
        loaded = load_stack(
            client, ProjectOptions(**options), is_plan=True, quiet=as_json, verbose=verbose
        )
        stack, unbuilt = loaded.stack, set[str]()
        if stack.builds:
            from cli.commands.stacks import stack_builds

            deployed = loaded.checkout.deployed
            unbuilt = stack_builds.reuse_unchanged_images(
                client, stack.spec, stack.builds, deployed.services
            )
        if renew_anon_volumes:
            loaded.request["RenewAnonVolumes"] = _services_to_renew(loaded, options["services"])
        answer = _planned(client, loaded)
    losses = [*consent.losses_in(answer), *loaded.losses]
    fmt.show_warnings({"Warnings": [doubt.text for doubt in loaded.doubts]})
    stateful = stack_images.stateful_reasons(stack.spec["Services"], loaded.checkout.deployed)
    if as_json:
        paths = [path.to_json() for path in stack.paths]
        rows = [loss.to_json() for loss in losses]
        click.echo(json.dumps(answer | {"Paths": paths, "Losses": rows, "Stateful": stateful}))
    else:
        fmt.show_warnings(answer)
        show_object_changes(answer["Parts"], "Nothing differs", verbose=verbose)
        for name, reason in stateful.items():
            click.echo(fmt.replace_control_chars(f"{name} is stateful, by {reason}"))
        if decisions := answer.get("Decisions"):
            click.echo(f"\n{format_decisions(stack.spec['Name'], decisions)}\n")
        show_plan(with_unbuilt_images(answer["Plan"], answer["Parts"], unbuilt), "table")
        consent.show_losses(losses, keeps_env=loaded.keeps_env)
    preflight.raise_for_problems(answer)


def _planned(client: Client, loaded: "LoadedStack") -> Any:
    path = f"/shoal/stacks/{loaded.stack.spec['Name']}/deployments"
    try:
        return client.post(path, loaded.request, dryRun=True)
    except ApiError as error:
        # A role may have to prove that it can pull an image. A dry run stores no login.
        if error.reason is not Reason.LOGIN_REQUIRED:
            raise
    loaded.stack.spec["Credentials"] = _logins(loaded.stack.pulled)
    return client.post(path, loaded.request, dryRun=True)


def _logins(services: list[dict[str, Any]]) -> dict[str, dict[str, str]]:
    """Return the user's credentials for the services' images, by the services' names."""
    from cli.client.registry_auth import stored_login

    images = {each["Name"]: each["TaskTemplate"]["ContainerSpec"]["Image"] for each in services}
    return {name: login for name, image in images.items() if (login := stored_login(image))}
