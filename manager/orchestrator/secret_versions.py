"""Replaces secrets and configs by new versions, and finds out which versions are still needed.

New data for an existing name is stored as a new object with a new id, and the services that use the
old object are changed to refer to the new object. This is an ordinary update of these services, and
can be rolled back. So the data of one object never changes, neither for Docker's clients nor for
the agents.
"""

import datetime as dt
from collections.abc import Callable, Collection, Iterable
from collections.abc import Set as AbstractSet
from typing import TypeVar

from msgspec.structs import replace

from common.errors import Invalid
from common.model.extension_labels import STACK
from common.model.secret import Config, Secret
from common.model.service import Service, ServiceSpec
from common.model.task import ConfigReference, SecretReference, Task, TaskSpec
from manager.audit.storage import current_author
from manager.orchestrator import update, way_back
from manager.queries import visibility
from manager.specs import revisions
from manager.store.store import Tx, View

K = TypeVar("K", Secret, Config)
R = TypeVar("R", SecretReference, ConfigReference)
_NOBODY: AbstractSet[str] = frozenset()
# Takes the id of a version, and returns the ids of the objects other than services that need it.
FindHolders = Callable[[View, str], Collection[str]]


def referenced_ids(spec: ServiceSpec | None) -> AbstractSet[str]:
    """Return the ids of the secrets and configs that `spec` refers to."""
    return _of_task(spec.task_template) if spec is not None else _NOBODY


def _of_task(spec: TaskSpec) -> AbstractSet[str]:
    container = spec.container_spec
    if container is None or not (container.secrets or container.configs):
        return _NOBODY
    return {item.secret_id for item in container.secrets} | {
        item.config_id for item in container.configs
    }


def with_current_versions(view: View, spec: ServiceSpec, service_id: str = "") -> ServiceSpec:
    """Return `spec` with the ids of the current versions of its secrets and configs.

    A reference to an old version stays only if this version is kept for the service `service_id`.
    Any other reference gets the current version. Raises Invalid if a secret or config does not
    exist, or if the sender cannot see it and the service does not have it yet.
    """
    old = view.get(Service, service_id)
    kept = referenced_ids(old.spec if old else None)

    def find(kind: type[Secret] | type[Config], id: str, name: str) -> str:
        found = view.get(kind, id)
        found = found if found is not None and visibility.may_access_audited(found, kept) else None
        if found is not None and (not found.needed_by or service_id in found.needed_by):
            return id
        present = view.find(kind, name=found.spec.name if found is not None else name)
        if not present or not visibility.may_access_audited(present[0], kept):
            what = kind.__name__.lower()
            how = f"shoal {what} create {name or 'NAME'} FILE"
            raise Invalid(
                f"{what} {name or id} not found; create it with: "
                f"{how}{visibility.restricted_role_hint()}"
            )
        return present[0].id

    return with_version_ids(
        spec,
        lambda item: find(Secret, item.secret_id, item.secret_name),
        lambda item: find(Config, item.config_id, item.config_name),
    )


def with_version_ids(
    spec: ServiceSpec,
    secret: Callable[[SecretReference], str],
    config: Callable[[ConfigReference], str],
) -> ServiceSpec:
    """Return a copy of `spec` with other ids for its secrets and configs.

    `secret` and `config` return the new id for a reference.
    """
    container = spec.task_template.container_spec
    if container is None or not (container.secrets or container.configs):
        return spec
    container = replace(
        container,
        secrets=tuple(replace(item, secret_id=secret(item)) for item in container.secrets),
        configs=tuple(replace(item, config_id=config(item)) for item in container.configs),
    )
    return replace(spec, task_template=replace(spec.task_template, container_spec=container))


def rotate(
    tx: Tx, old: K, new: K, now: dt.datetime, holders: FindHolders, spared: Collection[str] = ()
) -> list[Service]:
    """Store `new` as the next version of `old`, and change the services that use `old`.

    Return these services as they were before the change. Jobs are not started again. Their next
    tasks get the new data. The services with the ids in `spared` keep `old`.
    """
    retire(tx, old, holders)
    tx.put(new)
    return update_services(tx, old, new, now, holders, spared)


def update_services(
    tx: Tx, old: K, new: K, now: dt.datetime, holders: FindHolders, spared: Collection[str] = ()
) -> list[Service]:
    """Update the services that have another version of `old` to `new`, and return them.

    `new` may be `old` itself. An update to it that is paused continues.
    """
    # After a rollback or a failed deployment, services can still have an earlier version. One of
    # another stack has only had the same name.
    versions: list[K] = [
        one
        for one in tx.find(type(old), versions_of=old.spec.name)
        if one.spec.labels.get(STACK) == old.spec.labels.get(STACK) or holders(tx, one.id)
    ]
    ids = {one.id for one in versions} - {new.id}
    cause = f"{type(new).__name__.lower()} {new.spec.name}, version {new.data_version}"
    found = {user.id: user for one in versions if one.id in ids for user in services_using(tx, one)}
    for user in services_using(tx, new):
        if update.is_paused(user) and revisions.current_revision(user).cause == cause:
            found[user.id] = user
    users = [service for service in found.values() if service.id not in spared]

    def renewed(spec: ServiceSpec) -> ServiceSpec:
        return with_version_ids(
            spec,
            lambda item: new.id if item.secret_id in ids else item.secret_id,
            lambda item: new.id if item.config_id in ids else item.config_id,
        )

    for service in users:
        spec = renewed(service.spec)
        changed = revisions.with_new_revision(service, spec, cause, now, current_author())
        before = way_back.rollback_target(service, spec)
        # The rollback of another change keeps the new version. That of the rotation itself cannot.
        if not revisions.is_same_release(before, spec):
            before = renewed(before)
        tx.put(replace(changed, previous_spec=before, update_status=None))
    for service in (user for one in versions if one.id in ids for user in _living(tx, one)):
        # An update that is still being tried has dropped the file, but its rollback needs it.
        is_trying = update.is_trying_spec(service) and service.id not in spared
        if is_trying and service.previous_spec and new.id not in referenced_ids(service.spec):
            tx.put(replace(service, previous_spec=renewed(service.previous_spec)))
    return users


def retire(tx: Tx, file: Secret | Config, holders: FindHolders) -> None:
    """Delete the secret or config `file`.

    If services or the rollback of a stack may still need the data, `file` stays as an old version.
    Its name becomes free in both cases.
    """
    users = {service.id: None for service in _living(tx, file)}
    users |= {task.service_id: None for task in tx.all(Task) if _may_start(task, file.id)}
    users |= dict.fromkeys(holders(tx, file.id))
    if users:
        tx.put(replace(file, needed_by=tuple(users)))
    else:
        tx.delete(type(file), file.id)


def is_version_needed(view: View, file: Secret | Config, holders: FindHolders) -> bool:
    """Whether a service or deployment still needs `file`, an old version of a secret or config."""
    if holders(view, file.id):
        return True
    for id in file.needed_by:
        service = view.get(Service, id)
        if service is not None and not service.pending_delete and _refers(service, file.id):
            return True
        if any(_may_start(task, file.id) for task in view.find(Task, service_id=id)):
            return True
    return False


def _refers(service: Service, id: str) -> bool:
    """Whether `service` refers to the secret or config `id`, or would do so after a rollback."""
    return id in referenced_ids(service.spec) or id in referenced_ids(service.previous_spec)


def _may_start(task: Task, id: str) -> bool:
    """Whether `task` uses the secret or config `id` and has not ended.

    After a reboot, the node may start such a task again.
    """
    return not task.status.state.has_ended and id in _of_task(task.spec)


def services_using(view: View, file: Secret | Config) -> list[Service]:
    """Return the services whose present spec refers to `file`."""
    return [service for service in _living(view, file) if file.id in referenced_ids(service.spec)]


def _living(view: View, file: Secret | Config) -> Iterable[Service]:
    """Return the services that refer to `file`, or would do so after a rollback."""
    return [service for service in view.find(Service, file=file.id) if not service.pending_delete]
