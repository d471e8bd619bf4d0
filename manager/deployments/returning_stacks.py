"""Gives the deployments after a removal what the stack had before it. Does no I/O."""

from collections.abc import Mapping

from msgspec.structs import replace

from common.errors import Conflict
from common.model.base import Annotations
from common.model.deployment import Deployment
from common.model.secret import Secret
from common.model.service import Service
from common.model.stack import Stack, StackSpec
from manager.deployments import contents, history, removed_stacks
from manager.deployments.history import RemovedService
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


def absent_services(view: View, stack: str) -> dict[str, RemovedService]:
    """Return the services that have not returned yet; none while the history is suspended."""
    return history.services_still_removed(view, stack) if view.has(Deployment, stack=stack) else {}


def absent_secrets(view: View, absent: Mapping[str, RemovedService]) -> dict[str, bytes]:
    """Return the data of the secrets that went with the `absent` services, and are still gone."""
    removals = {one.deployment.id: one.deployment for one in absent.values()}
    found: dict[str, bytes] = {}
    for past in removals.values():
        for id in past.files:  # a secret's current version comes before its pinned ones
            secret = view.get(Secret, id)
            if secret is not None and not view.find(Secret, name=secret.spec.name.lower()):
                found.setdefault(secret.spec.name, secret.spec.data)
    return found


def with_kept_data(view: View, spec: StackSpec, absent: Mapping[str, RemovedService]) -> StackSpec:
    """Fill in the secrets that `spec` wants to keep, if only the history has them."""
    secrets = absent_secrets(view, absent)
    data = {name: secrets[name] for name in spec.kept_secrets if name in secrets}
    return replace(
        spec,
        secrets=tuple(replace(one, data=data.get(one.name, one.data)) for one in spec.secrets),
        kept_secrets=tuple(name for name in spec.kept_secrets if name not in data),
    )


def with_logins(spec: StackSpec, absent: Mapping[str, RemovedService]) -> StackSpec:
    """Give each returning service the login that it had for the repository of its image."""
    logins = {
        new.name: old.login
        for new in spec.services
        if (old := absent.get(new.name)) is not None and old.login is not None
        if image_repository(old.spec.task_template) == image_repository(new.task_template)
    }
    return replace(spec, credentials=logins | spec.credentials)


def forget_pruned_services(tx: Tx, whole: StackSpec) -> None:
    """Forget the absent services that `whole` lacks, as it would have pruned them."""
    absent = absent_services(tx, whole.name)
    while pruned := absent.keys() - {spec.name for spec in whole.services}:
        past = absent[min(pruned)].deployment
        stored = contents.unpack(past)
        assert stored.at_removal is not None  # it has an absent service
        services = tuple(spec for spec in stored.at_removal.services if spec.name not in pruned)
        stored = replace(stored, at_removal=replace(stored.at_removal, services=services))
        tx.put(replace(past, packed=contents.pack(stored)))
        absent = absent_services(tx, whole.name)


def check_same_project(failed: Deployment, target: Deployment) -> None:
    """Raise Conflict if the rollback of `failed` may start another project, which was removed."""
    if target.readers is None:
        return
    if not _is_same_project(contents.unpack(target).stack, contents.unpack(failed).stack):
        raise Conflict(
            f"deployment {target.number} is from before the removal of {target.stack}, and may be "
            f"of another project; to start it anyway: shoal stack rollback {target.stack}"
        )


def _is_same_project(old: StackSpec, new: StackSpec) -> bool:
    """Many projects have a `web` and a `db`, so their names count only in the same checkout."""
    if old.inputs and new.inputs and old.inputs.directory == new.inputs.directory:
        return not {spec.name for spec in old.services}.isdisjoint(s.name for s in new.services)
    before, now = _programs(old), _programs(new)
    return before <= now or now <= before


def _programs(stack: StackSpec) -> set[tuple[str, str]]:
    return {(spec.name, image_repository(spec.task_template)) for spec in stack.services}
