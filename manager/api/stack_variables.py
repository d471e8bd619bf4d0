"""Decides which inputs a stack stores, and with whose rights its stored template is deployed."""

import contextlib
from collections.abc import Iterator

from msgspec.structs import replace

from common.errors import Forbidden, Hidden
from common.model.access_control import AccessRole, ImageAccessUnverified
from common.model.audit import sanitize_audit_text
from common.model.caller_context import acting_as, current_caller, non_admin_caller
from common.model.service import Service
from common.model.stack import Stack, StackObjectChange, StackSpec
from common.model.stack_inputs import StackInputs, changed_variable_names
from manager.access.authorization import authorize_changes
from manager.deployments import history
from manager.queries.stacks import stack_objects
from manager.store.view import Tx, View


def inputs_to_store(old: Stack | None, spec: StackSpec) -> StackInputs | None:
    before = old.inputs if old is not None else None
    if spec.inputs is None:  # a client that knows no variables must not delete them
        return before and replace(before, template=None, shell={})
    if (caller := non_admin_caller()) is None:
        return spec.inputs
    before = before or StackInputs()
    names = {one.name for file in spec.inputs.files for one in file.variables}
    names &= {*before.untrusted, *changed_variable_names(before, spec.inputs)}
    return replace(spec.inputs, limited_to=caller.stacks, untrusted=tuple(sorted(names)))


def inputs_for_caller(view: View, name: str) -> StackInputs | None:
    """Return the inputs of a stack, marked with what the caller must not take on trust."""
    inputs = next((stack.inputs for stack in view.find(Stack, name=name)), None)
    if inputs is None or non_admin_caller() is not None:
        return inputs and replace(inputs, untrusted=())
    # After it has removed an admin's service, a role can replace the image and files of that name.
    ids = {
        step.service_id for last in history.list_deployments(view, name)[:1] for step in last.steps
    } - {""}
    if ids - {service.id for service in stack_objects(view, name, Service)}:
        return replace(inputs, limited_to=inputs.limited_to or (name,))
    return inputs


def diff_inputs(old: Stack | None, spec: StackSpec) -> Iterator[StackObjectChange]:
    """Storing the variables for the first time is no change: it must not run a migration."""
    if (
        old
        and old.inputs
        and spec.inputs
        and (names := changed_variable_names(old.inputs, spec.inputs))
    ):
        yield StackObjectChange(
            kind="variables", action="update", name=spec.name, changed=(", ".join(names),)
        )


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
    except Forbidden as error:
        raise Forbidden(
            f"the role deploy may have changed {spec.name} since an admin deployed it, so its "
            f"limits apply ({error}); first deploy the stack from your checkout"
        ) from error


def check_untrusted_variables(before: View, after: Tx, spec: StackSpec) -> None:
    """Raise Forbidden if an admin uses a role's variables beyond the limits of that role."""
    caller, names = current_caller(), spec.inputs.untrusted if spec.inputs else ()
    if caller is None or not caller.is_admin or not names:
        return
    role = replace(caller, name="that role", role=AccessRole.DEPLOY, stacks=(spec.name,))
    try:
        with contextlib.suppress(ImageAccessUnverified):  # the client lets them choose only tags
            authorize_changes(before, after, after.events, role)
    except (Forbidden, Hidden) as error:
        raise Forbidden(
            f"the role deploy has stored {sanitize_audit_text(', '.join(names))}, so its limits "
            "apply "
            f"({error}); check the values with `shoal stack env get {spec.name} NAME`, then run: "
            f"shoal stack deploy --trust-env {spec.name}"
        ) from error
