"""Decides which inputs a stack stores, and with whose rights its stored template is deployed."""

import contextlib
from collections.abc import Iterator

from msgspec.structs import replace

from common.errors import Forbidden
from common.model.access import AccessRole
from common.model.caller import acting_as, current_caller, restricted_caller
from common.model.stack import Stack, StackPart, StackSpec
from common.model.stack_inputs import StackInputs, changed_names


def to_store(old: Stack | None, spec: StackSpec) -> StackInputs | None:
    before = old.inputs if old is not None else None
    if spec.inputs is None:  # a client that knows no variables must not delete them
        return before and replace(before, template=None, shell={})
    if (caller := restricted_caller()) is None:
        return spec.inputs
    is_same = old is not None and _template(old) == _template(spec)
    limit = before.limited_to if before is not None and is_same else caller.stacks
    return replace(spec.inputs, limited_to=limit)


def changes(old: Stack | None, spec: StackSpec) -> Iterator[StackPart]:
    """Storing the variables for the first time is no change: it must not run a migration."""
    if old and old.inputs and spec.inputs and (names := changed_names(old.inputs, spec.inputs)):
        yield StackPart(
            kind="variables", action="update", name=spec.name, changed=(", ".join(names),)
        )


@contextlib.contextmanager
def with_rights_of_author(spec: StackSpec) -> Iterator[None]:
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
            f"the role deploy has written the compose file of {spec.name}, so its limits apply "
            f"({error}); first deploy the stack from your checkout"
        ) from error


def _template(stack: Stack | StackSpec) -> str | None:
    if stack.inputs is None or stack.inputs.template is None:
        return None
    return stack.inputs.template or stack.source
