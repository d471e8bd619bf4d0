"""Takes a checkout through the pipeline for `stack deploy`, `plan` and `config`, and reports."""

import contextlib
import functools
from collections.abc import Collection, Iterator
from typing import Any, NamedTuple

import click
from msgspec.structs import replace

from cli.client.client import Client
from cli.client.errors import CliError
from cli.commands.stacks import stack_env_checks
from cli.commands.stacks.stack_mount_paths import show_mount_decisions
from cli.deploy import (
    checkout_losses,
    kept_variables,
    named_services,
    partial_options,
    pipeline,
    promotion,
)
from cli.deploy.checkout import Checkout, check_reset_variable, read_alone, read_checkout
from cli.deploy.local_images import follow_local_images
from cli.deploy.partial_stack import narrow_stack
from cli.deploy.remembered_options import GivenOptions
from cli.deploy.running_deployment import offer_to_wait
from cli.deploy.shown_notes import ShownNotes
from cli.deploy.stack_images import pin_stack_images
from cli.deploy.turn import Turn
from cli.output import format as fmt
from common.compose import stack_spec
from common.compose.project import Project
from common.compose.swarm_ignored_keys import DeployedStack
from common.errors import Invalid
from common.model.base import to_builtins
from common.model.deployment import Loss


class ProjectOptions(NamedTuple):
    """The options that `deploy` and `plan` share."""

    name: str | None
    services: tuple[str, ...]
    no_deps: bool
    files: tuple[str, ...]
    env_files: tuple[str, ...]
    profiles: tuple[str, ...]
    build_all: bool | None
    prune: bool | None
    overwrite_env: bool
    reset_env: tuple[str, ...]
    keep_env: bool
    trust_env: bool
    env_from: str | None
    docker_socket: str
    path_flags: tuple[str, ...]
    keep_files: bool
    volume_renames: tuple[str, ...]
    conflict_choices: tuple[str, ...]
    resolve_image: str
    pull: bool
    images_from: str | None

    @property
    def given(self) -> GivenOptions:
        return GivenOptions(self.files, self.env_files, self.profiles, self.build_all, self.prune)

    @property
    def chooses_variables(self) -> bool:
        flags = (self.env_files, self.overwrite_env, self.reset_env, self.keep_env, self.env_from)
        return any(flags)


class LoadedStack(NamedTuple):
    """A checkout as a stack, with all but its built images."""

    checkout: Checkout
    stack: pipeline.PreparedStack
    request: dict[str, Any]  # for a dry run
    losses: list[Loss]  # those that the leader cannot see
    doubts: list[Loss]
    note_digests: list[str]
    source: promotion.SourceStack | None  # that of --images-from

    @property
    def keeps_env(self) -> bool:
        """Whether --keep-env counts, given or remembered."""
        return self.checkout.project.env_store.keeps_stored


def load_stack(
    client: Client,
    options: ProjectOptions,
    *,
    is_plan: bool,
    quiet: bool,
    verbose: bool,
    recalls_keep_env: bool = True,
    turn: Turn | None = None,
) -> LoadedStack:
    """Read the checkout and its stack, and print what the user should know. Raises CliError."""
    _check_images_from(options)
    again = functools.partial(
        load_stack, client, is_plan=is_plan, quiet=quiet, verbose=verbose, turn=turn
    )
    with _as_cli_error():
        checkout = read_checkout(
            client,
            options.name,
            options.given,
            overwrite_env=options.overwrite_env,
            keep_env=options.keep_env,
            trust_env=options.trust_env,
            env_from=options.env_from,
            reset_env=options.reset_env,
        )
        whole, covered = checkout, frozenset[str]()
        if options.services:
            checkout, covered = named_services.select(
                checkout, options.services, with_dependencies=not options.no_deps
            )
        project = checkout.project
        deployed = checkout.deployed
        if turn is not None and covered:
            named = named_services.full_names(checkout, options.services)
            with_dependencies = named_services.full_names(checkout, covered)
            if turn.wait(client, project.name, deployed.history, named, with_dependencies):
                return again(options, recalls_keep_env=recalls_keep_env)
        if not is_plan and offer_to_wait(client, project.name, deployed, quiet=quiet):
            return again(options, recalls_keep_env=recalls_keep_env)
        partial_options.check_meant(checkout, options.given, options.services, covered)
        source = None
        if options.images_from is not None:
            source = promotion.fetch_source(client, options.images_from, project.name)
        choices = _choices(checkout, options, source)
        may_recall = recalls_keep_env and not options.chooses_variables
        if may_recall and kept_variables.is_remembered(checkout):
            if names := kept_variables.refused_names(client, checkout, choices):
                _note(
                    "using --keep-env, as this checkout did before, to keep the stored "
                    f"{', '.join(names)}; if you add --accept-losses, add --keep-env, too"
                )
            # Read again, as preparing a stack has added notes to its project.
            return again(options._replace(keep_env=bool(names)), recalls_keep_env=False)
        notes = ShownNotes(None if is_plan else deployed.history, project.root, verbose=verbose)
        if checkout.recalled_flags and not quiet:
            flags = " ".join(checkout.recalled_flags)
            _note_once(notes, f"using {flags}, as the stack was deployed")
        try:
            stack = pipeline.prepare_stack(client, project, deployed, choices)
        except (Invalid, CliError):  # a note may have the cause, even one that is not new
            _show_notes(project, ShownNotes(None, project.root, verbose=verbose))
            raise
        _show_notes(project, notes)
        for variable in options.reset_env:
            check_reset_variable(checkout, variable)
        reviewed = checkout
        if covered:
            stack = narrow_stack(stack, project, deployed, covered)
            reviewed = named_services.without_others(checkout, covered)
            _remember_options(whole, stack, covered)
        built = stack.builds if source is None else {}
        losses, doubts = _review_checkout(reviewed, options, stack, built, notes)
        doubts += named_services.mistaken_stack_doubts(client, checkout)
    stack_env_checks.report_stored_values(project, notes, quiet=quiet and not is_plan)
    if not quiet:
        for line in stack.lines:
            click.echo(fmt.replace_control_chars(line))
    show_mount_decisions(stack.paths, notes, every=is_plan or verbose, quiet=quiet)
    if source is None:
        images = pin_stack_images(
            client, stack.pulled, deployed, options.resolve_image, stack.pull_policies
        )
        local = follow_local_images(client, stack.pulled, deployed, stack.pull_policies)
        images.notes.extend(local.notes)
        images.warnings.extend(local.warnings)
    else:
        images = promotion.promote_images(stack, deployed, source, options.resolve_image)
        losses += promotion.compare_builds(project, stack, source, images)
        stack = stack._replace(builds={})
        if not quiet:
            click.echo(fmt.replace_control_chars(f"The images are those of {source.title}"))
    if options.pull:
        builds = {name: replace(build, pull=True) for name, build in stack.builds.items()}
        stack = stack._replace(builds=builds)
    fmt.show_warnings({"Warnings": images.warnings})
    for note in images.notes:
        _note_once(notes, note)
    request = _request(checkout, options, stack)
    return LoadedStack(checkout, stack, request, losses, doubts, notes.digests, source)


def _check_images_from(options: ProjectOptions) -> None:
    if options.images_from == "":  # probably an unset variable, which must not start a build
        raise click.UsageError("--images-from is empty; name a stack, or leave it out")
    if options.images_from and options.pull:
        raise click.UsageError("--images-from builds nothing; leave out --pull")


def _request(
    checkout: Checkout, options: ProjectOptions, stack: pipeline.PreparedStack
) -> dict[str, Any]:
    prune = not (options.services or checkout.options.keeps_other_services)
    request = {"Stack": stack.spec, "Prune": prune}
    if checkout.deployed.has_stopped_services:
        request["Start"] = True
    if options.overwrite_env and checkout.deployed.checks_losses:
        request["OverwriteEnv"] = True
    return request


def _remember_options(
    whole: Checkout, stack: pipeline.PreparedStack, covered: frozenset[str]
) -> None:
    """Give a partial `stack` the options that the next deployment finds, and say what follows."""
    options = partial_options.to_remember(whole, covered)
    stack.spec["Inputs"]["Options"] = to_builtins(options)
    inactive = named_services.inactive_keys(whole._replace(options=options))
    for key in () if options.keeps_other_services else sorted(covered & inactive):
        _note(f"a deployment of the whole stack removes {key}, unless it has its --profile")
    if options.earlier is not None:
        names = fmt.truncated_list(options.earlier.services)
        _note(f"these files would change {names}, whose next deployment has to name its files")


def _choices(
    checkout: Checkout, options: ProjectOptions, source: promotion.SourceStack | None
) -> pipeline.Choices:
    return pipeline.Choices(
        content=checkout.options,
        docker_socket=options.docker_socket,
        path_flags=options.path_flags,
        keep_files=options.keep_files,
        volume_renames=options.volume_renames,
        conflict_choices=options.conflict_choices,
        prebuilt=source.built_services(checkout.project.name) if source else None,
    )


def _review_checkout(
    checkout: Checkout,
    options: ProjectOptions,
    stack: pipeline.PreparedStack,
    built: Collection[str],
    notes: ShownNotes,
) -> tuple[list[Loss], list[Loss]]:
    """Return the losses and the doubts that only the checkout shows, and print its warnings."""
    losses = []
    if not options.overwrite_env:
        losses = checkout_losses.find_losses(checkout, stack.spec, built)
    if checkout.deployed.removed is not None:
        # Another project may reuse the name, so only the losses that a new stack would have, too,
        # need confirmation.
        as_new = checkout._replace(deployed=DeployedStack())
        anyway = checkout_losses.find_losses(as_new, stack.spec, built)
        losses = [loss for loss in losses if loss in anyway]
    doubts = checkout_losses.find_doubts(checkout, options.given, stack.spec, built, losses)
    fmt.show_warnings({"Warnings": list(checkout_losses.dropped_file_warnings(checkout))})
    emptied = checkout_losses.emptied_argument_warnings(checkout, built)
    fmt.show_warnings({"Warnings": list(emptied)})
    for note in checkout_losses.shell_over_file_notes(checkout):
        _note(note)
    for note in checkout_losses.shell_only_notes(checkout):
        _note_once(notes, note)
    return losses, doubts


def render_files(name: str | None, given: GivenOptions, *, verbose: bool) -> str:
    """Return the compose files as one text, and print their notes. Raises CliError."""
    with _as_cli_error():
        project = read_alone(name, given)
        profiles = given.profiles or project.profiles
        try:
            stack_spec.convert_stack_and_builds(project, project.name or "stack", profiles)
        except Invalid:
            if project.override_note:  # the unread override file may define the missing key
                _note(project.override_note)
            raise
    relative = project.with_relative_mounts()
    if project.root != project.directory and relative.tree != project.tree:
        why = f"relative paths start at {project.root}; deploy this text from there"
        project.problems.add_note((), why)
    _show_notes(project, ShownNotes(None, project.root, verbose=verbose))
    return stack_spec.render_yaml(relative, profiles, renamed=True)


@contextlib.contextmanager
def _as_cli_error() -> Iterator[None]:
    try:
        yield
    except Invalid as error:
        raise CliError(str(error)) from error


def _note(text: str) -> None:
    click.echo(f"Note: {fmt.replace_control_chars(text)}", err=True)


def _note_once(notes: ShownNotes, text: str) -> None:
    if notes.is_due(text):
        _note(text)


def _show_notes(project: Project, notes: ShownNotes) -> None:
    """Print the notes of the compose files that are new and may need action."""
    shown = [
        note
        for note in project.notes
        if note not in project.problems.details
        if notes.add(note) or note in project.problems.urgent
    ]
    if notes.verbose and (hidden := len(project.notes) - len(shown)):
        shown = [*project.notes, f"{fmt.pluralize(hidden, 'note')} shown only with --verbose"]
    if project.override_note:
        _note_once(notes, project.override_note)
    for note in shown:
        click.echo(f"Note: {note}", err=True)
