"""Decides which inputs a stack stores, and with whose rights its stored template is deployed."""

import contextlib
from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import replace

from common.errors import Forbidden, Hidden
from common.model.access_control import (
    AccessRole,
    Caller,
    ImageAccessUnverified,
    common_stacks,
    covers_stacks,
)
from common.model.audit import sanitize_audit_text
from common.model.caller_context import acting_as, current_caller, non_admin_caller
from common.model.service import Service
from common.model.stack import Stack, StackObjectChange, StackSpec
from common.model.stack_inputs import COPIED_FROM, StackInputs, changed_variable_names
from manager.access import approvals, earlier_approvals
from manager.access.authorization import authorize_changes
from manager.deployments import (
    contents,
    history,
    left_out_services,
    removed_stacks,
    variable_origins,
)
from manager.queries.stacks import stack_objects
from manager.store.node_version_checks import cluster_supports
from manager.store.view import Tx, View

_LISTED_NAMES_MAX = 10


def inputs_to_store(view: View, old: Stack | None, spec: StackSpec) -> StackInputs | None:
    """Return the inputs of `spec`, with the marks and approvals that follow from its sender."""
    role, sent = non_admin_caller(), spec.inputs
    stored = old.inputs if old is not None else None
    if sent is None:  # a client that knows no variables must not delete them
        if stored is None and not (role and approvals.chosen_paths(spec.labels)):
            return None
        sent = replace(stored or StackInputs(), template=None, shell={}, held=(), approvals=None)
    elif role is not None:  # a stored compose file keeps the limits of its author
        limits = common_stacks(role.stacks, sent.limited_to or role.stacks)
        sent = replace(sent, limited_to=limits or (spec.name,))
    if left_out_services.has_any(view, spec):  # their part of the file keeps its author's limits
        limits_before = _file_limits(view, spec.name, stored or StackInputs())
        if limits_before is not None:
            limits = common_stacks(limits_before, sent.limited_to or limits_before)
            sent = replace(sent, limited_to=limits or (spec.name,))
    earlier = stored or removed_stacks.readable_leftover(view, spec.name)
    before = earlier_approvals.completed(view, spec.name, earlier or StackInputs())
    labels = removed_stacks.last_labels(view, old) if old is not None else {}
    old_values = approvals.item_values(before, labels)
    values = approvals.item_values(sent, spec.labels)
    changed = {item for item, value in values.items() if old_values.get(item) != value}
    marked = approvals.marked_items(sent)
    if role is not None:
        marked = approvals.marked_items(before) | changed
    marked &= values.keys()
    inputs = approvals.with_marks(sent, marked)
    if cluster_supports(view, "removed_stacks"):
        inputs = replace(inputs, overruled=variable_origins.overruled_values(before, sent))
    given = approvals.merged(approvals.after_change(before, sent, changed, role), marked)
    return replace(inputs, approvals=given if marked else None)


def with_approvals(view: View, spec: StackSpec) -> StackSpec:
    """Return the `spec` of an earlier deployment with the approvals that it had."""
    return replace(
        spec, inputs=spec.inputs and earlier_approvals.completed(view, spec.name, spec.inputs)
    )


def inputs_for_caller(whole: View, name: str, inputs: StackInputs | None) -> StackInputs | None:
    """Return `inputs` of a stack, marked with what the caller must not take on trust."""
    if inputs is None:
        return None
    if (role := non_admin_caller()) is not None:
        inputs = earlier_approvals.completed(whole, name, inputs)
        inputs = approvals.with_marks(inputs, approvals.untrusted_items(inputs, role))
        return replace(inputs, approvals=None)
    return replace(inputs, approvals=None, limited_to=_file_limits(whole, name, inputs))


def _file_limits(whole: View, name: str, inputs: StackInputs) -> tuple[str, ...] | None:
    # After it has removed an admin's service, a role can replace the image and files of that name.
    ids = {
        step.service_id
        for last in history.list_deployments(whole, name)[:1]
        for step in last.all_steps
    } - {""}
    if ids - {service.id for service in stack_objects(whole, name, Service)}:
        return inputs.limited_to or (name,)
    return inputs.limited_to


def variables_to_copy(whole: View, name: str) -> StackInputs | None:
    """Return what `--env-from` takes from a stack: not its compose file, nor any shell's values."""
    if (inputs := inputs_for_caller(whole, name, _stored_inputs(whole, name))) is None:
        return None
    return StackInputs(
        files=variable_origins.without_origins(inputs).files,
        project_files=inputs.project_files,
        untrusted=inputs.untrusted,
    )


def diff_inputs(old: Stack | None, spec: StackSpec) -> Iterator[StackObjectChange]:
    """Storing the variables for the first time is no change: it must not run a migration."""
    if old is None or old.inputs is None or spec.inputs is None:
        return
    names = set(changed_variable_names(old.inputs, spec.inputs))
    if not names:
        return
    removed = names & (_set_names(old.inputs) - _set_names(spec.inputs))
    texts = [_listed(names - removed)] if names - removed else []
    if removed:
        texts.append(f"removed: {_listed(removed)}")
    yield StackObjectChange(kind="variables", action="update", name=spec.name, changed=tuple(texts))


def _set_names(inputs: StackInputs) -> set[str]:
    lines = (line for file in inputs.files for line in file.variables)
    return {line.name for line in lines if line.text is not None}


def _listed(names: Iterable[str]) -> str:
    ordered = sorted(names)
    text = ", ".join(ordered[:_LISTED_NAMES_MAX])
    if len(ordered) > _LISTED_NAMES_MAX:
        return f"{text} and {len(ordered) - _LISTED_NAMES_MAX} more"
    return text


@contextlib.contextmanager
def impersonate_author(spec: StackSpec) -> Iterator[None]:
    """A role can store any template, and an admin's `stack env set` deploys it unseen."""
    caller, stacks = current_caller(), spec.inputs.limited_to if spec.inputs else None
    if caller is None or not caller.is_admin or stacks is None:
        yield
        return
    try:
        with acting_as(replace(caller, role=AccessRole.DEPLOY, stacks=stacks)):
            yield
    except (Forbidden, Hidden) as error:
        raise Forbidden(
            f"the role deploy may have changed {spec.name} since an admin deployed it, so its "
            f"limits apply ({error}); first deploy the stack from your checkout"
        ) from error


def check_authors_limits(before: View, after: Tx, stack: str, sent: StackInputs | None) -> None:
    """Raise Forbidden if the sender uses what a role has stored beyond the limits of that role."""
    caller = current_caller()
    if caller is None or sent is None:
        return
    if caller.is_admin:  # `impersonate_author` sees to the compose file
        if sent.untrusted:
            _check_variables(before, after, stack, sent.untrusted, (stack,))
        return
    if sent.limited_to is not None and not covers_stacks(sent.limited_to, caller.stacks):
        try:
            _authorize_as_role(before, after, (stack, *sent.limited_to))
        except (Forbidden, Hidden) as error:
            raise Forbidden(
                f"a role that lacks some of your stacks has deployed {stack}, so its limits apply "
                f"({error}); first deploy the stack from your checkout"
            ) from error
    for names, stacks in _other_authors(before, stack, sent, caller):
        _check_variables(before, after, stack, names, (stack, *stacks))


def _other_authors(
    view: View, stack: str, sent: StackInputs, role: Caller
) -> Iterator[tuple[list[str], tuple[str, ...]]]:
    """Yield the variables that `role` passes on for other holders, and their stacks."""
    if not sent.untrusted:
        return
    stored = _stored_inputs(view, stack)
    origins = {name: _stored_inputs(view, name) for name in _copied_stacks(sent, role)}
    origins[stack] = stored or removed_stacks.readable_leftover(view, stack)
    for origin, inputs in origins.items():
        inputs = earlier_approvals.completed(view, origin, inputs or StackInputs())
        untrusted = approvals.untrusted_items(inputs, role)
        for approval in inputs.approvals or ():
            items = untrusted.intersection(approval.items)
            if names := [name for name in sent.untrusted if approvals.variable_item(name) in items]:
                yield names, approval.stacks
    if stored is None:
        return
    # The console marks these, as its user has not seen them.
    from_shell = [name for name in sent.untrusted if name in stored.shell]
    if from_shell and stored.limited_to and not covers_stacks(stored.limited_to, role.stacks):
        yield from_shell, stored.limited_to


def _stored_inputs(view: View, stack: str) -> StackInputs | None:
    return next((one.inputs for one in view.find(Stack, name=stack)), None)


def _copied_stacks(sent: StackInputs, role: Caller) -> list[str]:
    """Return the stacks that --env-from has named."""
    sources = {source for file in sent.files for source in file.sources}
    names = (one.removeprefix(COPIED_FROM) for one in sources if one.startswith(COPIED_FROM))
    return sorted(
        name for name in names if role.can_access_stack(name) or role.can_copy_variables(name)
    )


def _check_variables(
    before: View, after: Tx, stack: str, names: Sequence[str], stacks: tuple[str, ...]
) -> None:
    try:
        _authorize_as_role(before, after, stacks)
    except (Forbidden, Hidden) as error:
        raise Forbidden(
            f"the role deploy has stored {sanitize_audit_text(', '.join(names))}, so its limits "
            "apply "
            f"({error}); check the values with `shoal stack env get {stack} NAME`, then run: "
            f"shoal stack deploy --trust-env {stack}"
        ) from error


def _authorize_as_role(before: View, after: Tx, stacks: tuple[str, ...]) -> None:
    """The images count as the sender's choice: those of a promotion are another stack's."""
    services = (event.object for event in after.events if isinstance(event.object, Service))
    role = Caller(
        name="that role",
        via="access",
        role=AccessRole.DEPLOY,
        stacks=tuple(dict.fromkeys(stacks)),
        proven_images=tuple({contents.spec_image(service.spec) for service in services}),
    )
    with contextlib.suppress(ImageAccessUnverified):  # those of the jobs that labels name
        authorize_changes(before, after, after.events, role)
