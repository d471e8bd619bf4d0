"""Finds the stored values that a deployment or a rollback would change. Does no I/O."""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from common.model.audit import caller_key
from common.model.caller_context import current_caller, non_admin_caller
from common.model.deployment import VARIABLE, Loss
from common.model.service import Service, ServiceSpec
from common.model.stack import Stack, StackSpec
from common.model.stack_inputs import (
    PROJECT,
    EnvVariable,
    StackInputs,
    variables_by_place,
)
from manager.deployments import contents, history, removed_stacks, variable_origins
from manager.deployments.variable_origins import Sending
from manager.queries.stacks import stack_objects
from manager.store.view import View


def review_deployment(
    view: View, spec: StackSpec, *, overwrite: bool
) -> tuple[StackSpec, list[Loss]]:
    """Return `spec` with the variables to store, and the values that it would lose."""
    stack = next(iter(view.find(Stack, name=spec.name)), None)
    stored = stack.inputs if stack is not None else None
    if spec.inputs is None:
        return spec, _losses_of_old_command(view, spec, stored)
    sent = Sending(
        caller=_caller(),
        inputs=variable_origins.with_sources(spec.inputs),
        text=spec.inputs.template or spec.source,
        is_role=non_admin_caller() is not None,
        in_git=spec.checkout.tracked if spec.checkout is not None else (),
    )
    losses: list[Loss] = []
    if stack is not None and stored is not None:
        stored = _with_origins(view, spec.name, stored, sent.inputs)
        if not overwrite:
            losses += _pins_left_behind(view, spec, stored, sent.inputs)
            sent = sent._replace(inputs=variable_origins.keep_unused(stored, sent))
            last = Sending(_last_caller(view, spec.name), stored, stored.template or stack.source)
            changed = {name for name, _, _ in _changed_env(view, spec)}
            losses += variable_origins.find_losses(last, sent, changed)
    if stored is None and (leftover := removed_stacks.readable_leftover(view, spec.name)):
        stored = leftover  # for the origins of the values that no file here has
        overwrite = True
    stored = stored or StackInputs()
    inputs = variable_origins.to_store(stored, sent, overwrite=overwrite)
    inputs = replace(inputs, options=inputs.options or stored.options)
    return replace(spec, inputs=inputs), losses


def _pins_left_behind(
    view: View, spec: StackSpec, stored: StackInputs, sent: StackInputs
) -> list[Loss]:
    """Return the values of `stack env` that services lose, as their env file gets another name."""
    paths = {file.path for file in sent.files} | {PROJECT}
    added = sorted(paths - {file.path for file in stored.files} - {PROJECT})
    if not added:
        return []
    removed = {name for name, _, new in _changed_env(view, spec) if new is None}
    return [
        Loss(
            kind=VARIABLE,
            subject=name,
            text=f"the services lose {name}, which `shoal stack env` has set in {path}",
            keep=f"to keep such values, add their names to {added[0]}, as in NAME=",
        )
        for (path, name), line in variables_by_place(stored).items()
        if line.is_pinned and path not in paths and name in removed
    ]


def replaced_pins(view: View, spec: StackSpec) -> list[Loss]:
    """Return the values of `stack env` in whose place `spec` has those of an env file."""
    stored = next((stack.inputs for stack in view.find(Stack, name=spec.name)), None)
    sent = variables_by_place(spec.inputs or StackInputs())
    names = {
        line.name
        for place, line in variables_by_place(stored or StackInputs()).items()
        if line.is_pinned and sent.get(place, line).text != line.text
    }
    text = "gets the env file's new value, in place of that of `shoal stack env`"
    return [Loss(kind=VARIABLE, subject=name, text=f"{name} {text}") for name in sorted(names)]


def carry_options(view: View, spec: StackSpec) -> StackSpec:
    """Return the `spec` of a rollback with today's options, if its own are not known."""
    stored = next((stack.inputs for stack in view.find(Stack, name=spec.name)), None)
    if stored is None or spec.inputs is None or spec.inputs.options is not None:
        return spec
    return replace(spec, inputs=replace(spec.inputs, options=stored.options))


def rollback_losses(view: View, spec: StackSpec) -> list[Loss]:
    """Return the changes of `stack env` that a rollback to `spec` would undo."""
    stored = next((stack.inputs for stack in view.find(Stack, name=spec.name)), None)
    if stored is None:
        return []
    deployments = history.list_deployments(view, spec.name)
    base = history.before_unsuccessful_variables(deployments)
    if base is not None:  # a value that has never worked is no loss
        stored = contents.unpack(base).stack.inputs or stored
    pins = {place: line for place, line in variables_by_place(stored).items() if line.is_pinned}
    if spec.inputs is None:
        names = set(_leaving_services(view, spec, pins.values()))
    else:
        names = {pin.name for (path, _), pin in pins.items() if not _has(spec.inputs, path, pin)}
    keep = ""
    if names and history.last_other_release(deployments):
        keep = "to go back to the release before, with today's variables, add: --keep-env"
    return [
        Loss(
            kind=VARIABLE,
            subject=name,
            text=f"{name} goes back to what it was before `shoal stack env` changed it",
            keep=keep,
        )
        for name in sorted(names)
    ]


def _has(inputs: StackInputs, path: str, pin: EnvVariable) -> bool:
    """Whether `inputs` have the value of `pin` in the file `path`, or in one of another name."""
    files = [file for file in inputs.files if file.path == path]
    if not files and path != PROJECT:
        files = list(inputs.files)
    texts = [line.text for file in files for line in file.variables if line.name == pin.name]
    return pin.text in (texts or [None])


def _losses_of_old_command(view: View, spec: StackSpec, stored: StackInputs | None) -> list[Loss]:
    """Judge a command before release 0.5.0 by its services, as it sends no variables.

    Its files may change the other values, but they know nothing of `stack env`.
    """
    if stored is None:
        return []
    lines = [line for line in variables_by_place(stored).values() if line.is_pinned]
    return [
        Loss(kind=VARIABLE, subject=name, text=f"the services lose the stored value of {name}")
        for name in sorted(set(_leaving_services(view, spec, lines)))
    ]


def _leaving_services(view: View, spec: StackSpec, lines: Iterable[EnvVariable]) -> Iterator[str]:
    """Yield the names of the `lines` whose value a service has, and would not have with `spec`."""
    changes = list(_changed_env(view, spec))
    for line in lines:
        if line.text is None:
            is_leaving = line.is_pinned and any(name == line.name for name, _, _ in changes)
        else:
            value = line.text.replace("$$", "$")
            # A password is also part of a URL. A short value would be found by chance.
            is_leaving = any(
                (name == line.name and old == value)
                or (len(value) > 3 and value in (old or "") and value not in (new or ""))
                for name, old, new in changes
            )
        if is_leaving:
            yield line.name


def _changed_env(view: View, spec: StackSpec) -> Iterator[tuple[str, str | None, str | None]]:
    """Yield name, old and new value of each variable that changes in a deployed service."""
    deployed = {
        service.spec.name: service.spec for service in stack_objects(view, spec.name, Service)
    }
    for service in spec.services:
        if service.name not in deployed:
            continue
        before = _env(deployed[service.name])
        after = _env(service)
        for name in before.keys() | after.keys():
            if before.get(name) != after.get(name):
                yield name, before.get(name), after.get(name)


def _env(spec: ServiceSpec) -> dict[str, str]:
    container = spec.task_template.container_spec
    if container is None:
        return {}
    return dict(line.partition("=")[::2] for line in container.env)


def _with_origins(view: View, stack: str, stored: StackInputs, sent: StackInputs) -> StackInputs:
    if all(line.stored_by for file in stored.files for line in file.variables):
        return stored
    deployments = history.list_deployments(view, stack)
    past = []
    for deployment in reversed(list(history.from_checkouts(deployments))):
        inputs = contents.unpack(deployment).stack.inputs or StackInputs()
        past.append(Sending(caller_key(deployment.via, deployment.by), inputs))
    is_complete = bool(deployments) and deployments[-1].number == 1
    return variable_origins.with_origins(stored, past, sent, is_complete=is_complete)


def _caller() -> str:
    caller = current_caller()
    return caller_key("", "") if caller is None else caller_key(caller.via, caller.name)


def _last_caller(view: View, stack: str) -> str:
    for last in history.list_deployments(view, stack)[:1]:
        return caller_key(last.via, last.by)
    return _caller()
