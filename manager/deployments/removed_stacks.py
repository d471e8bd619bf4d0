"""Keeps the variables of a removed stack for as long as it has volumes.

They may be the only copy of the passwords for those files. They are not the `inputs` of a new stack
with that name: only a command that asks for them gets them, and sends what its checkout lacks.
"""

from msgspec.structs import replace

from common.model.audit import caller_key
from common.model.base import Annotations
from common.model.caller_context import non_admin_caller
from common.model.deployment import Deployment
from common.model.stack import LeftoverVariables, Stack
from common.model.stack_inputs import StackInputs
from common.model.volume import VolumeRecord
from manager.store.view import Tx, View


def retire(tx: Tx, stack: Stack) -> None:
    """Delete the deployments of `stack`, and all of its own object but the variables that stay."""
    name = stack.spec.name
    leftover = _leftover_after_removal(tx, stack)
    for deployment in tx.find(Deployment, stack=name):
        tx.delete(Deployment, deployment.id)
    if leftover is None:
        tx.delete(Stack, stack.id)
    else:
        tx.put(Stack(id=stack.id, spec=Annotations(name=name), leftover=leftover))


def delete_without_volumes(tx: Tx) -> None:
    """Delete what is left of the removed stacks whose last volume has gone."""
    keepers = [stack for stack in tx.all(Stack) if stack.leftover is not None]
    for stack in (stack for stack in keepers if not _has_volumes(tx, stack.spec.name)):
        if stack.is_removed and stack.expiry is None:
            tx.delete(Stack, stack.id)
        else:  # a namesake, or an expiry that has not ended
            tx.put(replace(stack, leftover=None))


def leftover_beside(view: View, name: str, inputs: StackInputs | None) -> LeftoverVariables | None:
    """Return what stays of a removed stack if its namesake stores `inputs`.

    A namesake without variables, as from a sender who could not read them, replaces nothing.
    """
    return None if _has_variables(inputs) else _leftover(view, name)


def readable_leftover(view: View, name: str) -> StackInputs | None:
    """Return the variables of the removed stack `name`, if the caller may have them.

    `view` is the whole store. Rights for the name do not suffice: patterns give them to many.
    """
    leftover = _leftover(view, name)
    if leftover is None:
        return None
    caller = non_admin_caller()
    if caller is None:
        return leftover.inputs
    is_reader = caller_key(caller.via, caller.name) in leftover.readers
    return leftover.inputs if is_reader and caller.can_access_stack(name) else None


def _leftover(view: View, name: str) -> LeftoverVariables | None:
    for stack in view.find(Stack, name=name):
        if stack.spec.name == name and stack.leftover and _has_volumes(view, name):
            return stack.leftover
    return None


def _has_variables(inputs: StackInputs | None) -> bool:
    return inputs is not None and any(file.variables for file in inputs.files)


def _leftover_after_removal(view: View, stack: Stack) -> LeftoverVariables | None:
    name = stack.spec.name
    if stack.inputs is None or not _has_variables(stack.inputs):
        return _leftover(view, name)
    if not _has_volumes(view, name):
        return None
    readers = {caller_key(past.via, past.by) for past in view.find(Deployment, stack=name)}
    readers.update(line.stored_by for file in stack.inputs.files for line in file.variables)
    inputs = replace(stack.inputs, template=None, scopes={}, fixed={}, options=None)
    return LeftoverVariables(inputs=inputs, readers=tuple(sorted(readers - {""})))


def _has_volumes(view: View, stack: str) -> bool:
    return view.has(VolumeRecord, stack=stack)
