"""Implements `shoal stack env`, which reads and changes the variables that a stack has stored."""

import re
import sys
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import click
import msgspec
from msgspec.structs import replace

from cli.client.client import Client
from cli.client.deployed_stack import fetch_deployed_stack, stack_path
from cli.client.errors import CliError
from cli.commands.stacks.compose_options import accept_option, no_compare_option
from cli.commands.stacks.stack_deployments import (
    WaitOptions,
    follow_deployment,
    git_user_name,
    waiting_options,
)
from cli.commands.stacks.stack_name import default_stack, optional_stack_argument
from cli.deploy import consent, preflight, variable_change
from cli.deploy.shown_notes import earlier_digests
from cli.deploy.stored_project import load_stored_project
from cli.flags.option_groups import combine_options
from cli.flags.resolve_image import resolve_option
from cli.output import format as fmt
from cli.output.command_helpers import OutputFormat, pass_client
from cli.waiting.deployment import fetch_history, last_deployment_number, start_deployment
from common.compose.env_files import format_line
from common.compose.env_store import stored_env_values
from common.compose.interpolation import variable_names
from common.compose.swarm_ignored_keys import DeployedStack
from common.compose.variable_usage import referenced_variables, secret_variables, service_env_files
from common.errors import Invalid
from common.model.stack_inputs import PROJECT, EnvFile, EnvVariable, StackInputs
from common.release_versions import FIRST, is_older

VALUE_BYTES_MAX = 120 << 10  # Linux starts no process with a variable of 128 KiB
_NAME = re.compile(r"[\w.\-\[\]]{1,256}")

Changes = Mapping[str, str | None]  # None removes the variable

_stack_argument = click.argument("stack", metavar="STACK")
_file_option = click.option(
    "--file", metavar="FILE", help="Only in this env_file of the services, as `env ls` names it."
)
_deploy_options = combine_options(
    _file_option,
    click.option("-m", "--message", metavar="TEXT", help="Say why, for the history."),
    click.option(
        "--rollback-on-failure",
        is_flag=True,
        help="If the deployment fails, go back to the last good one. The exit code is still 1.",
    ),
    no_compare_option,
    accept_option,
    resolve_option,
    waiting_options,
)


@click.group()
def env() -> None:
    """Show and change the variables of a stack. Needs no checkout."""


@env.command("ls")
@click.option("-q", "--quiet", is_flag=True, help="Print only the names.")
@click.option(
    "--format",
    "style",
    type=OutputFormat("table"),
    default="table",
    metavar="table|json|TEMPLATE",
    help="Print a table, one JSON object for each variable, or a Go template (default: table).",
)
@optional_stack_argument("stack")
@pass_client
def list_variables(client: Client, quiet: bool, style: str, stack: str) -> None:
    """List the variables of a stack, without their values."""
    inputs, found = _read(client, stack)[1], dict[str, dict[str, Any]]()
    for file in inputs.files:
        for one in (one for one in file.variables if one.text is not None):
            item = found.setdefault(one.name, {"Name": one.name, "SetBy": "deploy", "Files": []})
            own = () if one.is_pinned else inputs.project_files
            item["Files"] = sorted({*item["Files"], *([file.path] if file.path else own)})
            item["SetBy"] = "env set" if one.is_pinned else item["SetBy"]
            item["StoredBy"] = one.stored_by.partition(":")[2]
            item["Source"] = one.source
    items = [found[name] for name in sorted(found)]
    rows = [(one["Name"], one["SetBy"], ", ".join(one["Files"]), _origin(one)) for one in items]
    fmt.show_list(("NAME", "SET BY", "FILES", "FROM"), rows, items, quiet=quiet, output=style)


def _origin(item: Mapping[str, Any]) -> str:
    return ":".join(filter(None, (item["StoredBy"], item["Source"])))


@env.command("get")
@_file_option
@click.argument("stacks", metavar="[STACK]", nargs=-1)  # a single word is then the NAME
@click.argument("name", metavar="NAME")
@pass_client
def get_variable(client: Client, file: str | None, stacks: tuple[str, ...], name: str) -> None:
    """Print the value of a variable."""
    if len(stacks) > 1:
        raise click.UsageError("name one stack and one variable")
    stack = stacks[0] if stacks else default_stack(client)
    inputs = _read(client, stack)[1]
    values = _values_by_name(inputs).get(name, {})
    if file is not None:
        key = PROJECT if file not in values and file in inputs.project_files else file
        values = {key: values[key]} if key in values else {}
    if not values:
        raise _unknown(stack, name, file)
    click.echo(_single_value(name, values))


@env.command("export")
@_file_option
@click.option(
    "--earlier",
    is_flag=True,
    help="Print those of a removed stack whose name somebody else has taken since.",
)
@optional_stack_argument("stack")
@pass_client
def export_variables(client: Client, file: str | None, earlier: bool, stack: str) -> None:
    """Print all variables and values, as a file for --env-file."""
    if not earlier:
        _export(stack, _read(client, stack)[1], file)
        return
    records = client.get(stack_path(stack), inputs=True, removed=True).get("Earlier")
    if not records:
        raise CliError(f"no earlier stack {stack} has left variables that you may read")
    for index, record in enumerate(reversed(records)):  # in a file, the last line wins
        if index:
            click.echo("# Of the next stack with this name:")
        _export(stack, msgspec.convert(record, StackInputs), file)


def _export(stack: str, inputs: StackInputs, file: str | None) -> None:
    variables = _values_by_name(inputs)
    if file is not None:
        paths = {stored.path for stored in inputs.files} - {PROJECT}
        if file not in paths and file not in inputs.project_files:
            known = ", ".join(sorted({*paths, *inputs.project_files})) or "none"
            raise CliError(f"--file {file}: the env files of stack {stack} are: {known}")
        key = file if file in paths else PROJECT
        variables = {name: {key: each[key]} for name, each in variables.items() if key in each}
    lines = [format_line(name, _single_value(name, variables[name])) for name in sorted(variables)]
    for name, values in variables.items():
        others = [path for path, value in values.items() if value != values.get(PROJECT, value)]
        if others:
            warning = f"{name} has another value in {others[0]}; to print that, add --file"
            fmt.show_warnings({"Warnings": [f"{warning} {others[0]}"]})
    for line in lines:
        click.echo(line)


def _values_by_name(inputs: StackInputs) -> dict[str, dict[str, str]]:
    """Return the value of each variable in each file, the project's first. Raises CliError."""
    try:
        files = stored_env_values(inputs)
    except Invalid as error:
        raise CliError(str(error)) from error
    variables: dict[str, dict[str, str]] = {}
    for path, values in files.items():
        for name, value in values.items():
            variables.setdefault(name, {})[path] = value
    return variables


def _single_value(name: str, values: Mapping[str, str]) -> str:
    if len({*values.values()}) > 1 and PROJECT not in values:
        raise CliError(f"{name} differs between {' and '.join(values)}; choose one with --file")
    return next(iter(values.values()))


@env.command("set")
@_deploy_options
@_stack_argument
@click.argument("words", metavar="NAME[=VALUE]...", nargs=-1, required=True)
@pass_client
def set_variables(client: Client, /, stack: str, words: tuple[str, ...], **how: Any) -> None:
    """Set variables, and deploy the stack with them.

    A single NAME takes its value from standard input, without the last line break. The values stay
    in later deployments, whatever their env files say. Nothing is built.
    """
    changes = {}
    for place, word in enumerate(words, 1):
        name, has_value, value = word.partition("=")
        if not _NAME.fullmatch(name) or not (has_value or len(words) == 1):
            # The word may be a password.
            raise click.UsageError(f"variable {place} is not NAME=VALUE, such as LOG_LEVEL=info")
        data = value.encode(errors="surrogateescape") if has_value else _read_value(name)
        changes[name] = data.decode(errors="replace")
        if len(data) > VALUE_BYTES_MAX or b"\0" in data or changes[name].encode() != data:
            most = f"at most {VALUE_BYTES_MAX >> 10} KiB"
            raise CliError(f"{name} has to be UTF-8 text of {most}; put other data into a secret")
    _deploy(client, stack, changes, **how)


@env.command("unset")
@_deploy_options
@_stack_argument
@click.argument("names", metavar="NAME...", nargs=-1, required=True)
@pass_client
def unset_variables(client: Client, /, stack: str, names: tuple[str, ...], **how: Any) -> None:
    """Remove variables, and deploy the stack without them.

    The env files of later deployments do not bring them back.
    """
    _deploy(client, stack, dict.fromkeys(names), **how)


def _read_value(name: str) -> bytes:
    if sys.stdin.isatty():
        return str(click.prompt(name, hide_input=True, err=True)).encode(errors="surrogateescape")
    data = re.sub(rb"\r?\n\Z", b"", sys.stdin.buffer.read(VALUE_BYTES_MAX + 3))
    if not data:  # probably, the command before the pipe has failed
        raise CliError(f"standard input is empty; for an empty value, write {name}=")
    return data


def _read(
    client: Client, stack: str, history: Mapping[str, Any] | None = None
) -> tuple[DeployedStack, StackInputs]:
    deployed = fetch_deployed_stack(client, stack, history)
    if deployed.leftover is not None:
        return deployed, deployed.leftover
    if deployed.inputs is None:
        client.get(f"/shoal/stacks/{stack}")
        raise _needs_checkout(stack, "has not stored its variables yet")
    return deployed, deployed.inputs


def _needs_checkout(stack: str, why: str) -> CliError:
    return CliError(f"stack {stack} {why}; run this in its checkout: shoal stack deploy {stack}")


def _unknown(stack: str, name: str, file: str | None) -> CliError:
    what = name.partition("=")[0] + (f" in {file}" if file else "")
    return CliError(f"stack {stack} has no variable {what}; see: shoal stack env ls {stack}")


def _deploy(
    client: Client,
    stack: str,
    changes: Changes,
    *,
    file: str | None,
    message: str | None,
    rollback_on_failure: bool,
    no_compare: bool,
    accept_losses: bool,
    resolve_image: str,
    **how: Any,
) -> None:
    waiting = WaitOptions(**how)
    history = fetch_history(client, stack)
    with client.waiting_for_leader():
        deployed, old = _read(client, stack, history)
        if deployed.leftover is not None:
            raise _needs_checkout(stack, "was removed")
        if old.template is None:
            raise _needs_checkout(stack, "was last deployed by an older or another client")
        try:
            new, warnings = _changed_inputs(stack, deployed.template, old, changes, file)
            spec = variable_change.with_variables(
                client, stack, deployed, new, named=changes.keys(), resolve_image=resolve_image
            )
        except Invalid as error:
            raise CliError(str(error)) from error
        if deployed.pending:
            warnings.append(_repetition_warning(history["Deployments"][0]))
        fmt.show_warnings({"Warnings": warnings})
        request: dict[str, Any] = {"Stack": spec, "Prune": False}
        if not is_older(deployed.release or FIRST, "0.8.0"):  # earlier leaders refuse the field
            request["OnlyVariables"] = True
        losses = preflight.check(client, request, may_wait=waiting.detach)
    consent.confirm(losses, is_accepted=accept_losses)
    verb = "unset" if None in changes.values() else "set"
    request |= consent.acceptance(losses)
    request |= {
        "Message": f"{verb} {', '.join(changes)}" if message is None else message,
        "Author": git_user_name(Path()),
        "After": last_deployment_number(history),
        "RollbackOnFailure": rollback_on_failure,
        "Notes": earlier_digests(history),
    }
    if no_compare:
        request["NoCompare"] = True
    follow_deployment(
        client,
        stack,
        start_deployment(client, f"/shoal/stacks/{stack}/deployments", request),
        waiting,
    )


def _repetition_warning(last: Mapping[str, Any]) -> str:
    text = f"deployment {last['Number']} has not succeeded; this repeats it"
    if names := [step["Name"] for step in last["Services"] if step.get("IsRolledBack")]:
        text += (
            f", but a release that was rolled back in {fmt.truncated_list(names)} returns only "
            "with `shoal stack deploy`"
        )
    return text


def _changed_inputs(
    stack: str, template: str, old: StackInputs, changes: Changes, file: str | None
) -> tuple[StackInputs, list[str]]:
    """Return the stored variables with `changes`, and warnings. Raises CliError and Invalid."""
    new = old
    warnings = []
    before = load_stored_project(stack, template, old)
    files, used = service_env_files(before), referenced_variables(before) | old.fixed.keys()
    used |= {
        n for one in old.files for line in one.variables for n in variable_names(line.text or "")
    }
    hidden = secret_variables(before)  # in an env_file, the role view could read them
    if file is not None and file not in files:
        raise CliError(f"--file {file}: the services' env files are: {', '.join(files) or 'none'}")
    for name, value in changes.items():
        paths = {one.path for one in old.files if any(v.name == name for v in one.variables)}
        paths |= {held.path for held in old.held if held.name == name}
        if value is None and not (file in paths if file else paths or name in old.shell):
            raise _unknown(stack, name, file)
        if file is None and value is not None and name in hidden:
            paths = {path for path, line in _lines_of(old, name) if not _is_unset(line)}
        elif file is None and value is not None and not paths & files:
            is_new = all(_is_unset(line) for _, line in _lines_of(old, name))
            paths |= files & {*old.project_files}
            if not paths & files and name not in used:
                flags = " or ".join(f"--file {path}" for path in sorted(files))
                if is_new and len(files) > 1:
                    raise CliError(f"{name} is new; add {flags}")
                if len(files) == 1:
                    paths |= files
                else:
                    remedy = flags or "it under environment:"
                    warnings.append(f"no service uses {name} yet; add {remedy}")
        new = _pin(new, name, value, {file} if file else paths | {PROJECT})
    after = load_stored_project(stack, template, new)
    warnings += [
        f"{name} is part of {key}, which changes only with the next `shoal stack deploy`"
        for name, key in old.fixed.items()
        if before.environment.get(name) != after.environment.get(name)
    ]
    return new, warnings


def _lines_of(inputs: StackInputs, name: str) -> list[tuple[str, EnvVariable]]:
    return [(file.path, one) for file in inputs.files for one in file.variables if one.name == name]


def _is_unset(line: EnvVariable) -> bool:
    return line.is_pinned and line.text is None


def _pin(inputs: StackInputs, name: str, value: str | None, paths: Collection[str]) -> StackInputs:
    pin = EnvVariable(name=name, text=value and value.replace("$", "$$"), is_pinned=True)
    files = {file.path: file.variables for file in inputs.files}
    for path in paths:  # first, because other lines may refer to it
        files[path] = (pin, *(one for one in files.get(path, ()) if one.name != name))
    return replace(
        inputs,
        files=tuple(EnvFile(path=path, variables=files[path]) for path in sorted(files)),
        shell={n: v for n, v in inputs.shell.items() if n != name or PROJECT not in paths},
        held=tuple(held for held in inputs.held if held.name != name or held.path not in paths),
        untrusted=tuple(n for n in inputs.untrusted if n != name or PROJECT not in paths),
    )
