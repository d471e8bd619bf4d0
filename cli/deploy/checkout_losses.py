"""Finds the losses that only the checkout shows, and the leader cannot see. Does no I/O.

They depend on the sender's shell and options, and on env files that are not sent. All other rules
about losses are the leader's: see `manager/deployments/losses.py`.
"""

import os.path
import shlex
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path

from cli.deploy import build_settings
from cli.deploy.checkout import Checkout
from cli.deploy.remembered_options import GivenOptions
from common.compose import env_files
from common.compose.container_spec import Spec
from common.compose.env_store import stored_env_values
from common.compose.interpolation import variable_names
from common.compose.sensitive_names import is_plain_setting, names_a_release
from common.compose.variable_usage import newly_unset_variables, referenced_variables
from common.model.deployment import OPTION, VARIABLE, Loss
from common.model.stack_inputs import PROJECT, ContentOptions, StackInputs, variables_by_place

_PLACES = {"HOME", "PWD"}  # each shell has them
_CODE_KEYS = {"image", "build", "platform"}
_PROGRAM_KEYS = {"command", "entrypoint", "working_dir", "volumes"}


def find_losses(checkout: Checkout, spec: Spec, built: Collection[str]) -> list[Loss]:
    """Return what also stops a script: keys and code that nobody may have chosen.

    `built` has the full names of the services that this deployment builds.
    """
    of_builds = _emptied_in_builds(checkout, built)
    emptied = (
        _emptied_loss(name)
        for name in _emptied(checkout, spec, built)
        if not _is_written(checkout, name)
        if name in of_builds or _chooses_code(checkout, name) or not _is_setting(checkout, name)
    )
    mixed = (loss for loss in _mixed_env_files(checkout) if not _is_setting(checkout, loss.subject))
    return [*emptied, *mixed]


def find_doubts(
    checkout: Checkout,
    given: GivenOptions,
    spec: Spec,
    built: Collection[str],
    losses: Collection[Loss],
) -> list[Loss]:
    """Return what a script may do, but a person is asked about, besides the `losses`."""
    changes = (*map(_emptied_loss, _emptied(checkout, spec, built)), *_mixed_env_files(checkout))
    return [
        *_shell_overrides(checkout),
        *_shell_options(checkout),
        *_dropped_profiles(checkout, given, spec),
        *(change for change in changes if change not in losses),
    ]


def shell_over_file_notes(checkout: Checkout) -> Iterator[str]:
    """Name the values from the shell that beat those of an env file, and that are no doubts."""
    project = checkout.project
    lines = {line.name: line for line in project.env_store.chosen.get(PROJECT, ())}
    values = _file_values(checkout)
    for name in sorted(_from_shell(checkout) & values.keys()):
        if project.shell[name] != values[name] and lines[name].source:
            yield f"{name} is from your shell, not from {os.path.basename(lines[name].source)}"


def shell_only_notes(checkout: Checkout) -> Iterator[str]:
    """Name the values from the shell that no env file has, and that are no doubts."""
    if names := sorted(_from_shell(checkout) - _file_values(checkout).keys()):
        verb = "is" if len(names) == 1 else "are"
        yield f"{', '.join(names)} {verb} from your shell"


def _from_shell(checkout: Checkout) -> set[str]:
    used = referenced_variables(checkout.project) - _PLACES
    overrides = {loss.subject for loss in _shell_overrides(checkout)}
    return (used & checkout.project.shell.keys()) - overrides


def _file_values(checkout: Checkout) -> Mapping[str, object]:
    project = checkout.project
    lines = {line.name: line for line in project.env_store.chosen.get(PROJECT, ())}
    return env_files.evaluate(lines.values(), project.shell).values


def _is_setting(checkout: Checkout, name: str) -> bool:
    chosen = checkout.project.env_store.chosen.values()
    values = [line.text for lines in chosen for line in lines if line.name == name]
    last_shell = (checkout.deployed.inputs or StackInputs()).shell
    if name in last_shell:
        values.append(last_shell[name])
    return is_plain_setting(name, values)


def _chooses_code(checkout: Checkout, name: str) -> bool:
    """Whether a variable is part of an image or a build, or of the path of a release's files."""
    keys = _CODE_KEYS | _PROGRAM_KEYS if names_a_release(name) else _CODE_KEYS
    return any(
        place[0] == "services" and not keys.isdisjoint(place[2:3]) and name in variable_names(text)
        for place, text in checkout.project.origins
    )


def _emptied(checkout: Checkout, spec: Spec, built: Collection[str]) -> list[str]:
    in_specs = newly_unset_variables(checkout.project, spec, checkout.deployed)
    return sorted({*in_specs, *_emptied_in_builds(checkout, built)})


def emptied_argument_warnings(checkout: Checkout, built: Collection[str]) -> Iterator[str]:
    """Warn of each variable that the last build had, and that this one may do without."""
    optional = _emptied_in_builds(checkout, built, optional=True)
    for name in sorted(optional - _emptied_in_builds(checkout, built)):
        yield f"the last build had a value for {name}, which is empty or not set here"


def _emptied_in_builds(
    checkout: Checkout, built: Collection[str], *, optional: bool = False
) -> set[str]:
    """The stored compose file has no values of build arguments, so their names are recorded."""
    before = (checkout.deployed.inputs or StackInputs()).build_variables
    missing = build_settings.missing_variables(checkout.project, built, optional=optional)
    return missing.intersection(before) - checkout.project.shell.keys()


def _is_written(checkout: Checkout, name: str) -> bool:
    """Whether an env file here sets a stored variable. The leader knows whether it may."""
    stored = variables_by_place(checkout.deployed.inputs or StackInputs())
    chosen = checkout.project.env_store.chosen
    return any(
        line.name == name and line.source and (key, name) in stored
        for key, lines in chosen.items()
        for line in lines
    )


def _emptied_loss(name: str) -> Loss:
    return Loss(
        kind=VARIABLE,
        subject=name,
        text=f"the deployed value of {name} is lost, because it is empty or not set here",
        keep="to keep the values, put them into the env file",
    )


def _shell_overrides(checkout: Checkout) -> Iterator[Loss]:
    project = checkout.project
    inputs = checkout.deployed.inputs
    if inputs is None:
        return
    stored = stored_env_values(inputs)[PROJECT]
    # With the names that `stack env unset` has removed
    names = {line.name for line in project.env_store.chosen.get(PROJECT, ()) if line.is_pinned}
    names |= stored.keys()
    for name in sorted(referenced_variables(project) & project.shell.keys() & names):
        if project.shell[name] != stored.get(name):
            yield Loss(
                kind=VARIABLE,
                subject=name,
                text=f"{name} is from your shell, and overrides the stored value this time",
                keep="to use the stored values, unset them in your shell",
            )


def _shell_options(checkout: Checkout) -> Iterator[Loss]:
    if checkout.deployed.inputs is None or checkout.deployed.inputs.options is None:
        return
    before = checkout.deployed.inputs.options
    differs = {
        "COMPOSE_FILE": before.files != checkout.options.files,
        "COMPOSE_ENV_FILES": before.env_files != checkout.options.env_files,
        "COMPOSE_PROFILES": before.profiles != checkout.options.profiles,
    }
    for name, is_different in differs.items():
        if is_different and checkout.project.shell.get(name):
            text = f"{name} is from your shell, and differs from what the stack was deployed with"
            yield Loss(kind=OPTION, subject=name, text=text)


def _stored_options(checkout: Checkout) -> ContentOptions | None:
    return checkout.deployed.inputs.options if checkout.deployed.inputs else None


def dropped_file_warnings(checkout: Checkout) -> Iterator[str]:
    """Warn of each compose file that the last deployment had, and this one leaves out."""
    before = _stored_options(checkout)
    files = checkout.options.files
    if before is None or not files or not set(files) < set(before.files):
        return
    for file in before.files:
        beside_first = os.path.relpath(file, os.path.dirname(files[0]) or ".")
        if file not in files and checkout.project.path_exists(checkout.project.root / beside_first):
            yield f"the settings of {file} go, as it is not named; to keep them, add: -f {file}"


def _dropped_profiles(checkout: Checkout, given: GivenOptions, spec: Spec) -> Iterator[Loss]:
    """Find the services that would go only because their profile is not named."""
    before = _stored_options(checkout)
    if given.profiles == ("",) or checkout.options.keeps_other_services:
        return
    if before is not None and not before.profiles:
        return  # an env file has chosen them, and the leader judges its change
    if before is None and checkout.project.profiles:
        return
    wanted = {service["Name"] for service in spec["Services"]}
    for key, entry in checkout.project.tree["services"].items():
        name = f"{spec['Name']}_{key}"
        if name in checkout.deployed.services and name not in wanted:
            profiles = entry.get("profiles") or [""]
            profile = profiles if isinstance(profiles, str) else str(profiles[0])
            yield Loss(
                kind=OPTION,
                subject=name,
                text=f"service {name} is removed, as its profile is not chosen",
                keep=f"to keep it, add: --profile {shlex.quote(profile)}",
            )


def _mixed_env_files(checkout: Checkout) -> Iterator[Loss]:
    """Find the values that `env_file: .env` brings although --env-file names another file.

    That is how staging gets the keys of production.
    """
    store = checkout.project.env_store
    key = ".env"
    if not checkout.options.env_files or not store.sources.get(key):
        return
    if set(store.sources[key]) & set(store.sources.get(PROJECT, ())):
        return
    stored = variables_by_place(checkout.deployed.inputs or StackInputs())
    chosen = {line.name: line for line in store.chosen.get(PROJECT, ())}
    named = Path(checkout.options.env_files[-1]).name
    for line in store.chosen[key]:
        is_stored = (key, line.name) in stored and stored[key, line.name].text == line.text
        if line.name in chosen and chosen[line.name].text != line.text and not is_stored:
            yield Loss(
                kind=VARIABLE,
                subject=line.name,
                text=f"{line.name} reaches the services from .env, not from {named}",
                keep=(
                    "--env-file does not change env_file:; write env_file: ${ENV_FILE:-.env}, and "
                    f"ENV_FILE={named} into {named}"
                ),
            )
