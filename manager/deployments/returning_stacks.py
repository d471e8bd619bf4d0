"""Lets the first deployment after a removal meet the stack as it was. Does no I/O."""

from msgspec.structs import replace

from common.model.base import Annotations
from common.model.secret import Secret
from common.model.service import Service
from common.model.stack import Stack, StackSpec
from manager.deployments import contents, history, removed_stacks
from manager.queries.pull_credentials import image_repository
from manager.store.change import PROVISIONAL
from manager.store.view import Tx, View


def view_before_removal(view: View, name: str) -> View | None:
    """Return a copy of the store in which the removed stack `name` has its specs and files."""
    stack = removed_stacks.readable_stack(view, name)
    if stack is None:
        return None
    [left] = view.find(Stack, name=name)
    copy = Tx(view.fork(), view.version, left.updated_at, PROVISIONAL)
    removed_stacks.resume_history(copy, name)
    copy.put(
        Stack(
            id=left.id,
            spec=Annotations(name=name, labels=stack.labels),
            source=stack.source,
            inputs=stack.inputs,
            file_origins=stack.file_origins,
        )
    )
    for spec in stack.services:
        if not copy.find(Service, name=spec.name.lower()):
            copy.put(Service(id=f"removed-{spec.name}", spec=spec))
    for id in history.list_deployments(copy, name)[0].files:
        secret = copy.get(Secret, id)
        if secret is not None and not copy.find(Secret, name=secret.spec.name.lower()):
            copy.put(replace(secret, needed_by=()))
    return copy


def with_kept_data(before: View, spec: StackSpec) -> StackSpec:
    """Fill in the secrets that `spec` wants to keep, as the store has only their old versions."""
    files = history.list_deployments(before, spec.name)[0].files
    found = (one for name in spec.kept_secrets for one in before.find(Secret, name=name.lower()))
    data = {secret.spec.name: secret.spec.data for secret in found if secret.id in files}
    return replace(
        spec,
        secrets=tuple(replace(one, data=data.get(one.name, one.data)) for one in spec.secrets),
        kept_secrets=tuple(name for name in spec.kept_secrets if name not in data),
    )


def with_logins(before: View, spec: StackSpec) -> StackSpec:
    """Give each service the login that it had for the repository of its image."""
    last = history.list_deployments(before, spec.name)[0]
    same = dict(_repositories(contents.unpack(last).stack) & _repositories(spec))
    logins = {step.name: step.auth for step in last.steps if step.auth and step.name in same}
    return replace(spec, credentials=logins | spec.credentials)


def _repositories(stack: StackSpec) -> set[tuple[str, str]]:
    return {(spec.name, image_repository(spec.task_template)) for spec in stack.services}
