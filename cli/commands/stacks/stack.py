"""Implements `shoal stack`, which deploys groups of services from compose files."""

import contextlib
import functools
import json
import os
import sys
import zlib
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, ParamSpec, TypeVar

import click

from cli.client.client import Client
from cli.client.errors import ApiError, CliError
from cli.commands.lazy_loading import LazyCommands
from cli.commands.services.service import show_services
from cli.commands.stacks import preflight
from cli.commands.stacks.compose_options import (
    build_option,
    file_options,
    overwrite_option,
    socket_option,
    trust_option,
)
from cli.commands.stacks.stack_deployments import (
    NOT_STORED,
    WaitOptions,
    follow_deployment,
    git_commit_summary,
    git_user_name,
    history,
    rollback,
    supports_stored_env,
    waiting_options,
)
from cli.commands.stacks.stack_mount_paths import path_option, show_mount_decisions
from cli.flags import flag_types
from cli.flags.resolve_image import pin_stack_images, resolve_option
from cli.output import format as fmt
from cli.output.command_helpers import for_each_ref, list_options, pass_client
from cli.output.logs import log_options
from cli.output.service_logs import LogQuery, TaskNameCache, show_logs
from cli.output.views.dry_run_plan import show_plan
from cli.output.views.tasks import show_tasks, task_list_options
from cli.output.views.volume_homes import show_volume_homes
from cli.waiting.certificates import report_certificates
from cli.waiting.deployment import (
    fetch_history,
    last_deployment_number,
    show_object_changes,
    start_deployment,
)
from cli.waiting.route_status import fetch_route_statuses, show_routes
from cli.waiting.service_progress import raise_unless_ready
from cli.waiting.stack_progress import wait_deployed
from common.errors import Invalid
from common.model import extension_labels
from common.reason_codes import Reason

if TYPE_CHECKING:
    from cli.client.api_types import DeploymentHistory, Service, StackObjectChange
    from cli.project_paths.resolve_mounts import ResolvedPath
    from common.compose.build_config import BuildConfig
    from common.compose.decode_text import ReadFile
    from common.compose.project import LoadOptions, Project
    from common.compose.swarm_ignored_keys import DeployedStack

P = ParamSpec("P")
T = TypeVar("T")
_NO_NAME = "name the STACK, or write name: into the compose file"
_NOTES_MAX = 200  # as many as a deployment stores
_COMMANDS = {
    "cp": "stacks.stack_cp",
    "exec": "stacks.stack_exec:exec_in_stack",
    "port-forward": "stacks.stack_port_forward:port_forward",
    "restart": "stacks.stack_exec",
    "env": "stacks.stack_env",
    "run": "stacks.stack_run:run_in_stack",
}


@click.group(commands=LazyCommands("stack", _COMMANDS))
def stack() -> None:
    """Deploy, show and remove stacks from compose files."""


_verbose_option = click.option(
    "--verbose", is_flag=True, help="Also print the notes that need no action."
)


@stack.command()
@file_options
@overwrite_option
@trust_option
@build_option
@socket_option
@path_option
@click.option(
    "--rebuild", is_flag=True, help="Build even if no source has changed, as for a new base image."
)
@click.option("--no-cache", is_flag=True, help="Like --rebuild, and run every step again.")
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
@click.option(
    "--with-registry-auth",
    is_flag=True,
    help="Let the nodes use your registry credentials to pull the images.",
)
@resolve_option
@click.option(
    "--prune/--no-prune",
    default=True,
    help="Whether to remove services that are no longer in the compose files (default: yes).",
)
@waiting_options
@click.argument("name", metavar="[STACK]", required=False)
@pass_client
def deploy(
    client: Client,
    /,
    files: tuple[str, ...],
    env_files: tuple[Path, ...],
    profiles: tuple[str, ...],
    overwrite_env: bool,
    trust_env: bool,
    build_all: bool,
    docker_socket: str,
    path_flags: tuple[str, ...],
    rebuild: bool,
    no_cache: bool,
    message: str | None,
    rollback_on_failure: bool,
    with_registry_auth: bool,
    resolve_image: str,
    prune: bool,
    name: str | None,
    **how: Any,
) -> None:
    """Create or update a stack from compose files.

    Checks the whole stack, and builds the images, before it changes anything. One-time services,
    such as migrations, run before the services that wait for them get their new code. Without
    --detach, the exit code is 0 only if the whole deployment runs.
    """
    client.start_ssh_login()
    from msgspec.structs import replace

    from cli.client import deployed_stack
    from cli.commands.stacks import stack_env_checks

    waiting = WaitOptions(**how)
    source = _request(files, env_files, name, overwrite_env=overwrite_env)
    read, earlier, deployed = _read_with_stored(
        client, source, profiles, build_all=build_all, trust_env=trust_env
    )
    spec, builds, project, directory = read
    if no_cache:
        builds = {service: replace(one, no_cache=True) for service, one in builds.items()}
    if earlier is None and (rollback_on_failure or message is not None):
        raise CliError(f"--message and --rollback-on-failure: {NOT_STORED}")
    deployed_stack.translate_compose_keys(spec, project, deployed, docker_socket)
    digests = _show_notes(project, earlier, verbose=waiting.verbose)
    paths = _resolve_paths(client, project, spec, path_flags)
    stack_env_checks.report_env_differences(
        project, spec, deployed, quiet=waiting.is_quiet, may_ask=True
    )
    show_mount_decisions(paths, every=waiting.verbose, quiet=waiting.is_quiet)
    pulled = [each for each in spec["Services"] if each["Name"] not in builds]
    pin_stack_images(client, pulled, spec["Name"], resolve_image)
    if earlier is not None and preflight.is_needed(spec, builds, deployed, earlier):
        preflight.check(client, spec, prune=prune, may_wait=waiting.detach)
    if builds:
        from cli.commands.stacks import stack_builds

        stack_builds.build_stack_images(
            client,
            spec,
            builds,
            deployed.services,
            again=rebuild,
            quiet=waiting.is_quiet,
            verbose=waiting.verbose,
        )
    if with_registry_auth:
        spec["Credentials"] = _logins(pulled)
    if earlier is None:
        _deploy_at_once(client, spec, waiting, prune=prune)
        return
    request = {
        "Stack": spec,
        "Prune": prune,
        "Message": git_commit_summary(directory) if message is None else message,
        "After": last_deployment_number(earlier),
        "RollbackOnFailure": rollback_on_failure,
        "Notes": digests,
    }
    if supports_stored_env(earlier):
        request["Author"] = git_user_name(directory)
    started = start_deployment(client, f"/shoal/stacks/{spec['Name']}/deployments", request)
    follow_deployment(client, spec["Name"], started, waiting)


def _stored_deployments(client: Client, stack: str) -> "DeploymentHistory | None":
    """Return the history of a stack, or None if not all managers can store deployments."""
    found = fetch_history(client, stack)
    return found if found is not None and found.get("Enabled") else None


def _show_notes(
    project: "Project", earlier: "DeploymentHistory | None" = None, *, verbose: bool
) -> list[str]:
    """Print the notes that are new and may need action. Return digests for the next deployment."""
    digests = {
        note: f"{zlib.crc32(note.encode(errors='replace')):08x}"
        for note in project.notes
        if note not in project.problems.details
    }
    seen = earlier["Deployments"][0]["Notes"] if earlier and earlier["Deployments"] else []
    urgent = project.problems.urgent
    shown = [note for note, digest in digests.items() if digest not in seen or note in urgent]
    if verbose and (hidden := len(project.notes) - len(shown)):
        shown = [*project.notes, f"{fmt.pluralize(hidden, 'note')} shown only with --verbose"]
    for note in filter(None, (project.override_note, *shown)):
        click.echo(f"Note: {note}", err=True)
    return list(digests.values())[:_NOTES_MAX]


def _deploy_at_once(client: Client, spec: dict[str, Any], how: WaitOptions, *, prune: bool) -> None:
    """Deploy to a cluster that still works as release 0.3.0, whose leader decides no outcome."""
    leave = {} if prune else {"prune": False}
    deployed = client.post(f"/shoal/stacks/{spec['Name']}", spec, **leave)
    fmt.show_warnings(deployed)
    parts, quiet = deployed["Parts"], how.is_quiet
    if not quiet:
        show_object_changes(parts, "Nothing differs")
    services = {part["ID"]: part["Name"] for part in parts if _stays(part)}
    answer = {"Name": spec["Name"], "Parts": parts, "Services": {}, "Error": ""}
    error: CliError | None = None
    if not how.detach:
        try:
            timeout_s = how.timeout / fmt.SECOND_NS
            found = wait_deployed(client, list(services), timeout_s=timeout_s, quiet=quiet)
            answer["Services"] = {one["Name"]: one["Status"] for one in found["Services"]}
            raise_unless_ready(client, found)
            if not quiet and any(map(_has_mounts, spec["Services"])):
                show_volume_homes(client, services.values(), news=services.values())
            if any(map(_has_routes, spec["Services"])):
                routes = fetch_route_statuses(client, spec["Name"])
                if not quiet:
                    show_routes(
                        routes, report_certificates(client, spec["Name"], services.values())
                    )
        except CliError as caught:
            error = caught
    if how.as_json:
        click.echo(json.dumps(answer | {"Error": str(error or "")}))
    if error is not None:
        raise error


stack.add_command(history)
stack.add_command(rollback)


@stack.command()
@file_options
@overwrite_option
@trust_option
@build_option
@socket_option
@path_option
@resolve_option
@_verbose_option
@click.option("--json", "as_json", is_flag=True, help="Print the plan as JSON.")
@click.argument("name", metavar="[STACK]", required=False)
@pass_client
def plan(
    client: Client,
    files: tuple[str, ...],
    env_files: tuple[Path, ...],
    profiles: tuple[str, ...],
    overwrite_env: bool,
    trust_env: bool,
    build_all: bool,
    docker_socket: str,
    path_flags: tuple[str, ...],
    resolve_image: str,
    verbose: bool,
    as_json: bool,
    name: str | None,
) -> None:
    """Show what `stack deploy` would change.

    Lists what would be created, changed and removed, and on which nodes the tasks would run.
    Builds nothing, but names the services that would be built. The exit code is 1 if the
    deployment is known to fail.
    """
    from cli.client import deployed_stack
    from cli.commands.stacks import stack_env_checks

    source = _request(files, env_files, name, overwrite_env=overwrite_env)
    read, earlier, deployed = _read_with_stored(
        client, source, profiles, build_all=build_all, trust_env=trust_env
    )
    spec, builds, project, _ = read
    deployed_stack.translate_compose_keys(spec, project, deployed, docker_socket)
    _show_notes(project, verbose=verbose)
    paths = _resolve_paths(client, project, spec, path_flags)
    stack_env_checks.report_env_differences(project, spec, deployed, quiet=False, may_ask=False)
    show_mount_decisions(paths, every=True, quiet=as_json)
    if builds:
        from cli.commands.stacks import stack_builds

        stack_builds.reuse_unchanged_images(spec, builds, deployed.services)
    pulled = [each for each in spec["Services"] if each["Name"] not in builds]
    pin_stack_images(client, pulled, spec["Name"], resolve_image)
    try:
        found = _planned(client, spec, earlier)
    except ApiError as error:
        # A role may have to prove that it can pull an image. A dry run stores no login.
        if error.reason is not Reason.LOGIN_REQUIRED:
            raise
        found = _planned(client, spec | {"Credentials": _logins(pulled)}, earlier)
    if as_json:
        click.echo(json.dumps(found | {"Paths": [one.to_json() for one in paths]}))
    else:
        fmt.show_warnings(found)
        show_object_changes(found["Parts"], "Nothing differs", verbose=verbose)
        show_plan(found["Plan"], "table")
    preflight.raise_for_problems(found)


@stack.command("config")
@file_options
@_verbose_option
@click.argument("name", metavar="[STACK]", required=False)
@pass_client
def show_config(
    client: Client,
    files: tuple[str, ...],
    env_files: tuple[Path, ...],
    profiles: tuple[str, ...],
    verbose: bool,
    name: str | None,
) -> None:
    """Print the compose files, merged and with variables replaced.

    With STACK and without --file, print the files of the stack's last deployment.
    """
    if name is None or files:
        read = _read(_request(files, env_files, name), _read_file, profiles, "stack", renamed=True)
        root, project = read.project.root, read.project
        if root != project.directory and project.with_relative_mounts().tree != project.tree:
            project.problems.add_note(
                (), f"relative paths start at {root}; deploy this text from there"
            )
        _show_notes(project, verbose=verbose)
        click.echo(read.spec["Source"], nl=False)
        return
    found = client.get(f"/shoal/stacks/{name}")
    if not found.get("Source"):
        raise CliError(
            f"stack {name} was deployed by another client, which did not store its file in the "
            "cluster; name the file with --file"
        )
    click.echo(found["Source"], nl=False)


@stack.command("ls")
@list_options
@pass_client
def list_stacks(client: Client, wanted: tuple[str, ...], quiet: bool, output: str) -> None:
    """List the stacks, including those of `docker stack deploy`."""
    found = client.get("/shoal/stacks", filters=flag_types.parse_filters(wanted))
    kinds = ("Services", "Networks", "Secrets", "Configs")
    rows = [(item["Name"], *(item[kind] for kind in kinds)) for item in found]
    headings = ("NAME", *(kind.upper() for kind in kinds))
    fmt.show_list(headings, rows, found, quiet=quiet, output=output)


@stack.command()
@list_options
@click.argument("name", metavar="STACK")
@pass_client
def services(client: Client, wanted: tuple[str, ...], quiet: bool, output: str, name: str) -> None:
    """List the services of a stack."""
    show_services(_services(client, name, wanted), quiet=quiet, output=output)


@stack.command()
@task_list_options
@click.argument("name", metavar="STACK")
@pass_client
def ps(client: Client, /, wanted: tuple[str, ...], name: str, **choices: Any) -> None:
    """List the tasks of a stack."""
    ids = [item["ID"] for item in _services(client, name)]
    filters = {**(flag_types.parse_filters(wanted) or {}), "service": ids}
    tasks = client.get("/tasks", filters=filters) if ids else []  # an empty filter matches all
    show_tasks(client, tasks, **choices)


@stack.command()
@log_options
@click.option("--raw", is_flag=True, help="Print the lines without the names of their tasks.")
@click.argument("name", metavar="STACK")
@click.argument("services", metavar="[SERVICE]...", nargs=-1)
@pass_client
def logs(
    client: Client, /, name: str, services: tuple[str, ...], raw: bool, **choices: Any
) -> None:
    """Show the output of a stack's services.

    SERVICE is the name in the compose file (default: all services).
    """
    specs = [item["Spec"] for item in _services(client, name)]
    there = [spec["Name"] for spec in specs]
    # Some have no log to read, such as the jobs of `stack run`.
    logged = [
        spec["Name"]
        for spec in specs
        if (spec["TaskTemplate"].get("LogDriver") or {}).get("Name") != "none"
    ]
    wanted = [each if each in there else f"{name}_{each}" for each in services]
    for service, full in zip(services, wanted, strict=True):
        if full not in there:
            known = ", ".join(each.removeprefix(f"{name}_") for each in there)
            raise CliError(f"stack {name} has no service {service}; it has {known}")
    names = TaskNameCache(client, no_task_ids=True, stack=name)
    show_logs(client, tuple(wanted or logged or there), LogQuery(**choices), None if raw else names)


@stack.command("rm")
@click.option(
    "-v",
    "--volumes",
    is_flag=True,
    help="Also remove the stack's volumes and their files on all nodes, once its tasks have ended.",
)
@click.argument("names", metavar="STACK...", nargs=-1, required=True)
@pass_client
def remove(client: Client, volumes: bool, names: tuple[str, ...]) -> None:
    """Remove stacks and all their objects, except volumes.

    --volumes keeps external volumes, and those that other services use. If it cannot remove one,
    the exit code is 1; repeat the command later to finish.
    """
    from cli.commands.stacks import stack_removal

    client.require_shoal_daemon()
    act = stack_removal.remove_with_volumes if volumes else stack_removal.remove_keeping_volumes
    for_each_ref(names, functools.partial(act, client), say=None)


def _of_files(read: Callable[P, T]) -> Callable[P, T]:
    """Return a function that calls `read`, and turns errors in compose files into CliError."""

    @functools.wraps(read)
    def wrapped(*args: P.args, **kwargs: P.kwargs) -> T:
        try:
            return read(*args, **kwargs)
        except Invalid as error:
            raise CliError(str(error)) from error

    return wrapped


class _LoadedStack(NamedTuple):
    spec: dict[str, Any]
    builds: dict[str, "BuildConfig"]
    project: "Project"
    directory: Path  # that of the first compose file


def _request(
    files: tuple[str, ...],
    env_files: tuple[Path, ...],
    name: str | None,
    *,
    overwrite_env: bool = False,
) -> "LoadOptions":
    # Imported here, as only these commands need YAML.
    from common.compose.project import LoadOptions

    if name == "":  # probably an unset variable, which must not choose the stack in the file
        raise click.UsageError("STACK is empty; give a name, or leave it out")
    paths = tuple(map(Path, files))
    return LoadOptions(
        _working_directory(), paths, env_files, name or "", overwrite_env=overwrite_env
    )


@_of_files
def _read_with_stored(
    client: Client,
    request: "LoadOptions",
    profiles: tuple[str, ...],
    *,
    build_all: bool,
    trust_env: bool,
) -> tuple[_LoadedStack, "DeploymentHistory | None", "DeployedStack"]:
    """Read the deployed stack, and then the compose files with its variables. Raises CliError."""
    from msgspec.structs import replace

    from cli.client.deployed_stack import fetch_deployed_stack
    from cli.commands.stacks.stack_env_checks import check_untrusted_variables
    from common.compose.project import find_project_name
    from common.compose.variable_usage import collect_stack_inputs
    from common.model.base import to_builtins

    read_file = functools.cache(_read_file)  # standard input can be read only once
    present = replace(request, env_files=tuple(filter(Path.exists, request.env_files)))
    if request.env_files and not present.env_files:  # .env could name another stack
        present = replace(present, env_files=(Path(os.devnull),))
    try:
        if not (name := find_project_name(present, os.environ, read_file)):
            raise click.UsageError(_NO_NAME)
        # Before the builds, so that this deployment cannot overtake one that is made meanwhile.
        earlier, deployed = _stored_deployments(client, name), fetch_deployed_stack(client, name)
    except CliError as error:
        try:
            _read(request, read_file, profiles, build_all=build_all)
        except CliError as in_files:  # both, as the cluster may have what the files lack
            error.args = (f"{in_files}\nError: {error}",)
        raise
    stored = deployed.inputs
    if stored is not None and trust_env:
        stored = replace(stored, untrusted=())
    request = replace(request, name=name, stored=stored)
    read = _read(request, read_file, profiles, build_all=build_all, defer_unsupported=True)
    check_untrusted_variables(read.project)
    if supports_stored_env(earlier):
        inputs = collect_stack_inputs(read.project, profiles or read.project.profiles, read.builds)
        read.spec["Inputs"] = to_builtins(inputs)
    return read, earlier, deployed


@_of_files
def _read(
    request: "LoadOptions",
    read_file: "ReadFile",
    profiles: tuple[str, ...],
    otherwise: str = "",
    *,
    build_all: bool = False,
    renamed: bool = False,
    defer_unsupported: bool = False,
) -> _LoadedStack:
    """Return the compose files as a stack for the managers' API, with its builds and notes.

    `otherwise` is the stack's name if neither the user nor a file gives one. Raises CliError for
    errors in the files, and UsageError if the stack has no name. For `renamed`, see
    `stack.render_yaml`.
    """
    from common.compose import project, stack_spec

    for path in request.env_files:
        if not path.exists() and not (request.stored and path.name in request.stored.project_files):
            raise click.BadParameter(f"File '{path}' does not exist.", param_hint="'--env-file'")
    found = project.load_project(request, dict(os.environ), read_file)
    if not (chosen := found.name or otherwise):
        raise click.UsageError(_NO_NAME)
    wanted = profiles or found.profiles
    try:
        spec, builds = stack_spec.convert_stack_and_builds(
            found, chosen, wanted, build_all=build_all, defer_unsupported=defer_unsupported
        )
    except Invalid:
        if found.override_note:  # that file may have what is missing
            click.echo(f"Note: {found.override_note}", err=True)
        raise
    directory = request.files[0].parent if request.files else found.directory
    source = stack_spec.render_yaml(found.with_relative_mounts(), wanted, renamed=renamed)
    return _LoadedStack(spec | {"Source": source}, builds, found, directory)


@_of_files
def _resolve_paths(
    client: Client, project: "Project", spec: dict[str, Any], flags: tuple[str, ...]
) -> list["ResolvedPath"]:
    """Raises CliError with the problems of the files and paths, and those of the cluster."""
    outcomes: list[ResolvedPath] = []
    if flags or preflight.uses_host_paths(spec):
        # Imported here, as it takes long.
        from cli.project_paths.resolve_mounts import resolve_relative_mounts

        outcomes = resolve_relative_mounts(client, project, spec, flags)
    try:
        project.problems.raise_if_any()
    except Invalid as error:
        others = preflight.fetch_problems(client, spec)
        raise CliError("\nError: ".join([str(error), *others])) from error
    return outcomes


def _read_file(path: Path) -> bytes:
    """Return the content of a file, or standard input for "-".

    Of a file that is too large, return only enough to show that.
    """
    from common.compose.decode_text import FILE_BYTES_MAX

    if str(path) == "-":
        return sys.stdin.buffer.read(FILE_BYTES_MAX + 1)
    with path.open("rb") as file:
        return file.read(FILE_BYTES_MAX + 1)


def _working_directory() -> Path:
    """Return the current directory. Like $PWD in a shell, its path can contain symbolic links."""
    named = Path(os.environ.get("PWD", ""))
    with contextlib.suppress(OSError):
        if named.is_absolute() and named.samefile("."):
            return named
    return Path.cwd()


def _planned(client: Client, spec: dict[str, Any], earlier: "DeploymentHistory | None") -> Any:
    path = f"/shoal/stacks/{spec['Name']}"
    if earlier is None:
        return client.post(path, spec, dryRun=True)
    return client.post(f"{path}/deployments", {"Stack": spec}, dryRun=True)


def _logins(services: list[dict[str, Any]]) -> dict[str, dict[str, str]]:
    """Return the user's credentials for the services' images, by the services' names."""
    from cli.client.registry_auth import stored_login

    images = {each["Name"]: each["TaskTemplate"]["ContainerSpec"]["Image"] for each in services}
    return {name: login for name, image in images.items() if (login := stored_login(image))}


def _has_routes(service: dict[str, Any]) -> bool:
    return extension_labels.ROUTE in (service.get("Labels") or ())


def _has_mounts(service: dict[str, Any]) -> bool:
    return bool(service["TaskTemplate"]["ContainerSpec"].get("Mounts"))


def _stays(part: "StackObjectChange") -> bool:
    return part["Kind"] == "service" and part["Action"] != "remove"


def _services(client: Client, name: str, wanted: tuple[str, ...] = ()) -> list["Service"]:
    """Return the services of a stack that match the filters.

    Raises ApiError if the stack is missing.
    """
    client.get(f"/shoal/stacks/{name}")
    filters = flag_types.parse_filters(wanted) or {}
    filters["label"] = [*filters.get("label", ()), f"{extension_labels.STACK}={name}"]
    return list(client.get("/services", filters=filters, status=True))
