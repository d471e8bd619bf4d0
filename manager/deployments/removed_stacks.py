"""Keeps the variables and the history of a removed stack for as long as it has volumes.

The variables may be the only copy of the passwords for those files. They are not the `inputs` of a
new stack with that name: only a command that asks for them gets them. The deployments are
suspended: `history.list_deployments` lacks them until one of their readers deploys again.

If somebody else takes the name, the history goes, but the variables stay in `Stack.displaced`.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from common.model.audit import caller_key
from common.model.base import Annotations
from common.model.caller_context import current_caller, non_admin_caller
from common.model.deployment import OVERTAKEN, RUNNING, Deployment
from common.model.secret import Config, Secret
from common.model.service import Service
from common.model.stack import LeftoverVariables, Stack, StackSpec
from common.model.stack_inputs import StackInputs
from common.model.volume import VolumeRecord
from manager.deployments import contents, history, pinned_versions, proven_specs
from manager.deployments.contents import DeploymentContents
from manager.queries import pull_credentials
from manager.queries.stacks import has_objects, stack_objects
from manager.store.node_version_checks import cluster_supports
from manager.store.view import Tx, View

ROLE_BYTES_MAX = 64 << 20  # of the suspended deployments of one role, with secrets and configs


def retire(tx: Tx, stack: Stack) -> None:
    """Replace `stack` with what stays of it. Call this before its objects are removed."""
    name = stack.spec.name
    leftover = _leftover_after_removal(tx, stack)
    if leftover is None or has_objects(tx, name):
        forget_history(tx, name)
    # The leftovers of an earlier stack with this name have other readers, who must not get this
    # history.
    if leftover is not None and stack.leftover is None and _may_keep_history(tx, name):
        _suspend_history(tx, name, leftover.readers)
    for deployment in tx.find(Deployment, stack=name):
        tx.delete(Deployment, deployment.id)
    displaced = stack.displaced if _has_volumes(tx, name) else ()
    if leftover is None and displaced:
        leftover, displaced = displaced[0], displaced[1:]
    if leftover is None:
        tx.delete(Stack, stack.id)
    else:
        tx.put(
            Stack(id=stack.id, spec=Annotations(name=name), leftover=leftover, displaced=displaced)
        )


def retire_if_empty(tx: Tx, name: str) -> None:
    """Retire a stack whose last object has gone, while the caller who removed that is known."""
    for stack in tx.find(Stack, name=name):
        if stack.spec.name == name and not stack.is_removed and not has_objects(tx, name):
            retire(tx, stack)


def _suspend_history(tx: Tx, name: str, readers: tuple[str, ...]) -> None:
    settled = [_with_proven_specs(tx, past) for past in history.list_deployments(tx, name)]
    for index, past in enumerate(settled):
        kept = replace(past, is_suspended=True)
        if index == 0:
            kept = replace(kept, packed=contents.pack(_with_present_state(tx, past)))
        if past.state == RUNNING:
            kept = replace(kept, state=OVERTAKEN, finished_at=tx.now, error="the stack was removed")
        tx.put(kept if past.readers is not None else replace(kept, readers=readers))


def _with_proven_specs(view: View, past: Deployment) -> Deployment:
    """Store the specs of a rollback to `past`. Only the services record which ones have worked."""
    stored = contents.unpack(past)
    stack = proven_specs.with_proven_specs(view, past, stored.stack) if past.has_served else None
    if stack is None or stack == stored.stack:
        return past
    old_pins = pinned_versions.pinned_ids(stored.stack)
    current = (id for id in past.files if id not in old_pins)
    return replace(
        past,
        packed=contents.pack(replace(stored, stack=stack)),
        files=tuple(dict.fromkeys((*current, *pinned_versions.pinned_ids(stack)))),
        images=tuple(dict.fromkeys((*past.images, *map(contents.spec_image, stack.services)))),
    )


def _with_present_state(view: View, last: Deployment) -> DeploymentContents:
    stored = contents.unpack(last)
    stack = contents.snapshot_stack(view, last.stack)
    services = {one.spec.name: one for one in stack_objects(view, last.stack, Service)}
    logins = {
        name: pull_credentials.find(service, service.spec.task_template)
        for name, service in services.items()
    }
    if not services:  # Docker's client has removed them one by one
        stack = replace(stack, services=stored.stack.services)
        logins = {step.name: step.auth for step in last.steps}
    stack = replace(stack, credentials={name: login for name, login in logins.items() if login})
    image_env = {name: one.image_env for name, one in services.items() if one.image_env}
    return replace(stored, at_removal=stack, image_env_at_removal=image_env)


def _may_keep_history(view: View, name: str) -> bool:
    """Whether the history may be kept. A role has a limit, as no quota counts removed stacks."""
    deployments = history.list_deployments(view, name)
    if not deployments or not cluster_supports(view, "removed_stacks"):
        return False
    if (rights := deployments[0].limited_to) is None:
        return True
    kept = [one for one in view.all(Deployment) if one.is_suspended and one.limited_to == rights]
    ids = {id for past in kept for id in past.files}
    files = (view.get(Secret, id) or view.get(Config, id) for id in ids)
    size = sum(len(file.spec.data) for file in files if file is not None)
    return size + sum(len(past.packed) for past in kept) < ROLE_BYTES_MAX


def readable_stack(view: View, name: str) -> StackSpec | None:
    """Return the spec that the removed stack `name` last had, so that it can be deployed again.

    Return None if the name is in use again, or if the caller may not read its variables.
    """
    suspended = history.list_suspended(view, name)
    leftover = _leftover(view, name)
    if not suspended or leftover is None or not _may_read(leftover, name):
        return None
    if has_objects(view, name):
        return None
    return contents.unpack(suspended[0]).at_removal


def resume_history(tx: Tx, name: str) -> bool:
    """Give a removed stack its deployments back, if the caller may continue it."""
    if readable_stack(tx, name) is None:
        return False
    for past in tx.find(Deployment, removed_stack=name):
        tx.put(replace(past, is_suspended=False))
    return True


def last_labels(view: View, stack: Stack) -> dict[str, str]:
    """Return the labels of `stack`; those at its removal, if its history has just been resumed."""
    for last in history.list_deployments(view, stack.spec.name)[:1] if stack.is_removed else ():
        return (contents.unpack(last).at_removal or stack.spec).labels
    return stack.spec.labels


def forget_history(tx: Tx, name: str) -> None:
    """Delete the suspended deployments. They are outdated once another stack has the name."""
    for past in tx.find(Deployment, removed_stack=name):
        tx.delete(Deployment, past.id)


def delete_without_volumes(tx: Tx) -> None:
    """Delete what is left of the removed stacks whose last volume has gone."""
    keepers = [stack for stack in tx.all(Stack) if stack.leftover or stack.displaced]
    for stack in (stack for stack in keepers if not _has_volumes(tx, stack.spec.name)):
        forget_history(tx, stack.spec.name)
        if stack.is_removed and stack.expiry is None:
            tx.delete(Stack, stack.id)
        else:  # a namesake, or an expiry that has not ended
            tx.put(replace(stack, leftover=None, displaced=()))


def leftover_beside(view: View, name: str, inputs: StackInputs | None) -> LeftoverVariables | None:
    """Return what stays of a removed stack if its namesake stores `inputs`.

    A namesake without variables, as from a sender who could not read them, replaces nothing.
    """
    leftover = None if _has_variables(inputs) else _leftover(view, name)
    return leftover if leftover is not None and _has_variables(leftover.inputs) else None


def displaced_by(tx: Tx, name: str, inputs: StackInputs | None) -> tuple[LeftoverVariables, ...]:
    """Return `Stack.displaced` for a stack that stores `inputs`.

    Only the record that a returning stack was made from is used up.
    """
    stack = _with_volumes(tx, name)
    if stack is None or not cluster_supports(tx, "displaced_variables"):
        return ()
    if not _has_variables(inputs):
        return stack.displaced
    records = _records(stack)
    was_taken = any(service.created_at < tx.now for service in stack_objects(tx, name, Service))
    used = _readable(records, name)[:1] if stack.is_removed and not was_taken else []
    return tuple(one for one in records if one not in used and _has_variables(one.inputs))


def readable_leftover(view: View, name: str) -> StackInputs | None:
    """Return the variables of the last removed stack `name` that the caller may have.

    `view` is the whole store.
    """
    stack = _with_volumes(view, name)
    records = _readable(_records(stack), name) if stack is not None else []
    return records[0].inputs if records else None


def readable_earlier(view: View, name: str) -> list[StackInputs]:
    """Return the variables of those removed stacks whose name was taken since, newest first."""
    stack = _with_volumes(view, name)
    if stack is None:
        return []
    records = _records(stack) if has_objects(view, name) else stack.displaced
    return [record.inputs for record in _readable(records, name) if _has_variables(record.inputs)]


def _records(stack: Stack) -> list[LeftoverVariables]:
    return [record for record in (stack.leftover, *stack.displaced) if record is not None]


def _readable(records: Sequence[LeftoverVariables], name: str) -> list[LeftoverVariables]:
    return [record for record in records if _may_read(record, name)]


def _may_read(record: LeftoverVariables, name: str) -> bool:
    """Rights for the name do not suffice: patterns give them to many."""
    caller = non_admin_caller()
    if caller is None:
        return True
    return caller_key(caller.via, caller.name) in record.readers and caller.can_access_stack(name)


def _leftover(view: View, name: str) -> LeftoverVariables | None:
    stack = _with_volumes(view, name)
    return stack.leftover if stack is not None else None


def _with_volumes(view: View, name: str) -> Stack | None:
    found = (stack for stack in view.find(Stack, name=name) if stack.spec.name == name)
    return next(found, None) if _has_volumes(view, name) else None


def _has_variables(inputs: StackInputs | None) -> bool:
    return inputs is not None and any(file.variables for file in inputs.files)


def _leftover_after_removal(view: View, stack: Stack) -> LeftoverVariables | None:
    name = stack.spec.name
    if not _has_volumes(view, name):
        return None
    keeps_history = _may_keep_history(view, name)
    if not _has_variables(stack.inputs) and (stack.leftover is not None or not keeps_history):
        return stack.leftover
    inputs = replace(stack.inputs or StackInputs(), template=None, scopes={}, fixed={}, held=())
    if not keeps_history:
        inputs = replace(inputs, options=None)
    return LeftoverVariables(inputs=inputs, readers=tuple(sorted(_readers(view, stack))))


def _readers(view: View, stack: Stack) -> set[str]:
    """Return those who have deployed the stack, and who removes it. All of them could read it."""
    readers = {
        caller_key(past.via, past.by) for past in view.find(Deployment, stack=stack.spec.name)
    }
    if (remover := current_caller()) is not None:
        readers.add(caller_key(remover.via, remover.name))
    files = stack.inputs.files if stack.inputs is not None else ()
    return readers.union(line.stored_by for file in files for line in file.variables) - {""}


def _has_volumes(view: View, stack: str) -> bool:
    return view.has(VolumeRecord, stack=stack)
