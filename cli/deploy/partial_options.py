"""Keeps the options of a partial deployment from changing the services that it leaves out.

A stack has one set of options. If new files would change other services, the set also names those
and their earlier files, so that their next deployment can ask which ones are meant.
"""

import os
import shlex
from collections.abc import Collection, Sequence
from pathlib import Path

from msgspec.structs import replace

from cli.deploy import remembered_options
from cli.deploy.checkout import Checkout
from cli.deploy.remembered_options import GivenOptions
from common.compose import service_selection, stack_spec
from common.compose.project import STDIN, USUAL_NAMES, LoadOptions, load_project
from common.errors import Invalid
from common.model.stack_inputs import ContentOptions, EarlierFiles
from common.release_versions import FIRST, is_older

_RELEASE = "0.9.0"  # earlier leaders refuse `ContentOptions.earlier`


def check_meant(
    checkout: Checkout, given: GivenOptions, named: Sequence[str], covered: Collection[str]
) -> None:
    """Raise Invalid if services would get files that were named only for others."""
    stored = checkout.remembered
    if stored is None or (earlier := stored.earlier) is None:
        return
    given = remembered_options.with_shell(given, os.environ)
    root = checkout.project.root
    before, now = _spelt_out(earlier, root), _spelt_out(checkout.options, root)
    lacks_files = not given.files and now.files != before.files
    lacks_env_files = not given.env_files and now.env_files != before.env_files
    affected = [key for key in earlier.services if key in covered or not named]
    if not affected or not (lacks_files or lacks_env_files):
        return

    def command(choice: ContentOptions) -> str:
        options = ContentOptions(
            files=choice.files if lacks_files else given.files,
            env_files=choice.env_files if lacks_env_files else given.env_files,
            profiles=given.profiles,
        )
        flags = " ".join(remembered_options.format_flags(options))
        return f"shoal stack deploy {flags} {shlex.join([checkout.project.name, *named])}"

    raise Invalid(
        f"nothing was changed: single services were deployed with other files, which would change "
        f"{', '.join(affected)}, too\n"
        f"To use the earlier files: {command(before)}\n"
        f"To use the other files: {command(now)}"
    )


def _spelt_out(options: ContentOptions | EarlierFiles, root: Path) -> ContentOptions:
    """Return the files of `options`, or those that are read without any."""
    usual = next((name for name in USUAL_NAMES if (root / name).exists()), USUAL_NAMES[0])
    usual_env = ".env" if (root / ".env").exists() else os.devnull
    return ContentOptions(
        files=options.files or (usual,), env_files=options.env_files or (usual_env,)
    )


def to_remember(checkout: Checkout, covered: Collection[str]) -> ContentOptions:
    """Return the stack's options after a deployment of the services `covered`."""
    options, stored = checkout.options, checkout.remembered
    prefix = f"{checkout.project.name}_"
    others = {name.removeprefix(prefix) for name in checkout.deployed.services} - {*covered}
    if stored is None or not others:
        return options
    profiles = stored.profiles
    active = stored.profiles or checkout.project.profiles  # an env file may choose them
    if added := [profile for profile in options.profiles if profile not in active]:
        profiles = (*active, *added)
    merged = replace(
        options,
        profiles=profiles,
        build_all=stored.build_all,
        keeps_other_services=stored.keeps_other_services,
    )
    # What is only passed on from a role is not approved by that.
    merged = replace(merged, is_untrusted=stored.is_untrusted and merged != options)
    if is_older(checkout.deployed.release or FIRST, _RELEASE):
        return merged
    return replace(merged, earlier=_earlier_files(checkout, stored, others, covered))


def _earlier_files(
    checkout: Checkout, stored: ContentOptions, others: set[str], covered: Collection[str]
) -> EarlierFiles | None:
    waiting = set(stored.earlier.services if stored.earlier else ()) - {*covered}
    changing: set[str] = set()
    if _files(checkout.options) != _files(stored):
        changing = _changed_services(checkout, stored, others) - {*covered}
    if waiting and stored.earlier is not None:
        if _files(checkout.options) != _files(stored.earlier):
            return replace(stored.earlier, services=tuple(sorted(waiting | changing)))
        changing -= waiting  # the stack has their files again
    if not changing:
        return None
    services = tuple(sorted(changing))
    return EarlierFiles(services=services, files=stored.files, env_files=stored.env_files)


def _files(options: ContentOptions | EarlierFiles) -> tuple[Sequence[str], Sequence[str]]:
    return options.files, options.env_files


def _changed_services(checkout: Checkout, stored: ContentOptions, others: set[str]) -> set[str]:
    """Return the services that differ with the `stored` files; all `others` if nobody can tell."""
    # A role's files are not read unasked, and an earlier standard input is gone.
    if stored.is_untrusted or STDIN in map(Path, stored.files):
        return others
    if stored.env_files != remembered_options.if_inside(stored.env_files):  # nor are those outside
        return others
    try:
        before, after = _definitions(checkout, stored), _definitions(checkout, checkout.options)
    except Invalid:
        return others
    return {key for key in before.keys() | after.keys() if before.get(key) != after.get(key)}


def _definitions(checkout: Checkout, options: ContentOptions) -> dict[str, object]:
    """Return what each service is in this checkout with the files of `options`. Raises Invalid."""
    directory, name = checkout.project.directory, checkout.project.name
    on_disk = [file for file in options.files if Path(file) != STDIN]
    base = checkout.project.root
    if on_disk:
        base = remembered_options.find_base(on_disk, directory, os.path.exists)
    request = LoadOptions(
        directory,
        files=tuple(base / file if file in on_disk else STDIN for file in options.files),
        env_files=tuple(base / file for file in options.env_files),
        name=name,
        stored=checkout.deployed.inputs,
    )
    shell = {**os.environ, "COMPOSE_FILE": "", "COMPOSE_ENV_FILES": ""}
    project = load_project(request, shell, checkout.project.read_file)
    profiles = checkout.remembered.profiles if checkout.remembered else ()
    spec, builds = stack_spec.convert_stack_and_builds(
        project,
        name,
        profiles or project.profiles,
        defer_unsupported=True,
        reads_build_secrets=False,
    )

    def used(key: str, kind: str) -> list[object]:
        names = service_selection.full_names(project, kind)
        wanted = {names.get(file) for file in service_selection.used_keys(project, [key], kind)}
        return [file for file in spec[kind.capitalize()] if file["Name"] in wanted]

    services = {service["Name"].removeprefix(f"{name}_"): service for service in spec["Services"]}
    return {
        key: (service, builds.get(service["Name"]), used(key, "secrets"), used(key, "configs"))
        for key, service in services.items()
    }
