"""Judges a transaction by what it has changed, whichever request has led to it.

So rollbacks, deployments of stacks and new versions of secrets need no checks of their own. A
change also counts for each service that names the changed object in a label, and for the backup
jobs that the cluster derives from it.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from common.compose.stack_labels import GAINED_LABELS
from common.errors import Forbidden, Hidden
from common.model import proxy_network
from common.model.access_control import AccessRole, Caller, ImageAccessUnverified
from common.model.base import Annotations, Object
from common.model.caller_context import non_admin_caller
from common.model.deployment import RUNNING, Deployment
from common.model.extension_labels import APART, BACKUP_BEFORE, BACKUP_BY, BACKUP_OF, RUN_OF, STACK
from common.model.network import Network, NetworkSpec
from common.model.secret import Config, Secret
from common.model.service import RouteMaintenance, Service, ServiceSpec
from common.model.sidecars import owner_key
from common.model.stack import Stack
from common.model.task import ContainerSpec, Task
from common.model.volume import VolumeHome, VolumeRecord
from manager.access import label_references, reserved_names, spec_allow_list
from manager.access.label_references import LabelReference
from manager.access.reference_checks import ReferenceChecker
from manager.access.stack_ownership import admin_only_error, object_stack
from manager.queries import sidecars
from manager.queries.backup_job_template import find_backup_template
from manager.queries.stacks import StackObject, is_being_removed, undeleted_objects
from manager.queries.visibility import is_visible
from manager.routes import proxy_service
from manager.specs.backup_job_names import backup_job_name, restore_job_name
from manager.specs.local_volumes import volume_mounts
from manager.specs.outdated_tasks import as_written, without_default_log_driver
from manager.store.change import Event
from manager.store.view import View
from manager.volume_rules import records

_OF_STACKS = (
    *(Service, Task, Network, Secret, Config, Stack, Deployment),
    *(VolumeHome, VolumeRecord, RouteMaintenance),
)


def authorize_changes(before: View, after: View, events: Iterable[Event], caller: Caller) -> None:
    """Raise Forbidden or Hidden unless `caller` may turn `before` into `after` by `events`."""
    references = ReferenceChecker(before, after, caller)
    names: set[str] = set()  # of the changed services and secrets
    held = set(reserved_names.protected_names(after, caller))
    # An object can be written several times. Only its first and its last state count.
    for kind, id in dict.fromkeys((type(event.object), event.object.id) for event in events):
        old, new = before.get(kind, id), after.get(kind, id)
        if _is_by_product(before, after, old, new, caller):
            continue
        for view, object in ((before, old), (after, new)):
            if object is not None:
                _check_owner(view, object, caller, is_new=view is after)
        if (
            isinstance(old, Service)
            and BACKUP_OF in old.spec.labels
            and not caller.can_access_stack("")
        ):
            _check_is_new_run(old, new, caller)
        if new is not None:
            _check_content(references, old, new, caller)
        if isinstance(new, Service):
            _check_network_owner(references, before, after, new, caller)
        _check_is_not_held(held, old, new, caller)
        if isinstance(old, Service) and isinstance(new, Service):
            _check_succession(references, after, old, new, caller)
        names |= {one.spec.name.lower() for one in (old, new) if isinstance(one, Service | Secret)}
    for service in undeleted_objects(after, Service) if names else ():
        _check_bystander(references, before, after, service, names, caller)
    if references.claims:
        raise ImageAccessUnverified(caller, references.claims)


def authorize_new_names(
    view: View, parts: Iterable[tuple[type[Object], Annotations | NetworkSpec]]
) -> None:
    """Raise Forbidden if the sender may not create those of `parts` that it does not have yet.

    Call this before other checks, whose errors would tell whether another stack has the name.
    """
    caller = non_admin_caller()
    if caller is None:
        return
    new = [(k, spec) for k, spec in parts if not any(map(is_visible, view.find(k, name=spec.name)))]
    if not new:
        return
    references = ReferenceChecker(view, view, caller)
    for kind, spec in new:
        what, stack = kind.__name__.lower(), spec.labels.get(STACK, "")
        if not caller.can_access_stack(stack):
            raise _needs_label(caller, what)
        references.check_name_free(what, spec.name, stack)


def _needs_label(caller: Caller, what: str) -> Forbidden:
    return Forbidden(
        f"{caller.permission_summary}; give the {what} the label {STACK}={caller.example_stack}"
    )


def authorize_exec(view: View, task: Task, caller: Caller) -> None:
    """Raise Forbidden unless `caller` could have deployed the container of `task`."""
    service = view.get(Service, task.service_id)
    if service is None:
        raise Hidden(f"task {task.id} not found")
    # During an update, a task can have an earlier spec than its service.
    as_running = replace(service, spec=_spec_of_task(task, service))
    try:
        _check_service(ReferenceChecker(view, view, caller), as_running, caller)
    except (Forbidden, Hidden) as error:
        raise Forbidden(f"exec in service {service.spec.name} is refused: {error}") from None


def _spec_of_task(task: Task, service: Service) -> ServiceSpec:
    """Return the spec that `task` was deployed with, without what the leader has added."""
    template = as_written(without_default_log_driver(task, service), service)
    return replace(service.spec, task_template=template)


def _is_by_product(
    before: View, after: View, old: Object | None, new: Object | None, caller: Caller
) -> bool:
    """Whether the cluster makes this change outside of the stack, because the stack needs it."""
    if isinstance(new, Network):
        return (
            new.id == proxy_network.NETWORK_ID
            and not new.pending_delete
            and (old is None or (isinstance(old, Network) and old.spec == new.spec))
        )
    if isinstance(new, VolumeRecord):
        # The stack's services share the volume. Whether they may mount it is checked with them.
        known = records.get(before, new.id)
        return (known.copies, known.generation) == (new.copies, new.generation)
    if isinstance(old, VolumeHome) and new is None:  # it has become a record, which is checked
        return True
    if not isinstance(new, Service):
        return False
    if old is None:
        return proxy_network.is_proxy(new.spec) and not new.spec.labels
    backed_up = before.find(Service, name=new.spec.labels.get(BACKUP_OF, "").lower())
    own = [
        after.get(Service, one.id) or one
        for one in backed_up
        if caller.can_access_stack(object_stack(before, one))
    ]
    if not isinstance(old, Service):
        return False
    if new.pending_delete and proxy_network.is_proxy(old.spec):
        return proxy_service.is_unused(after, old)
    if new.pending_delete:
        return old.spec == new.spec and any(one.pending_delete for one in own)
    templates = filter(None, (find_backup_template(after, one) for one in own))
    return any(_follows_template(old, new, template) for template in templates)


def _follows_template(old: Service, new: Service, template: Service) -> bool:
    """Whether a backup job only gets the new versions of its template's secrets and configs."""
    task, model = old.spec.task_template, template.spec.task_template.container_spec
    if task.container_spec is None or model is None or old.credentials != new.credentials:
        return False
    container = replace(task.container_spec, secrets=model.secrets, configs=model.configs)
    expected = replace(old.spec, task_template=replace(task, container_spec=container))
    return old.spec != new.spec == expected


def _check_owner(view: View, object: Object, caller: Caller, *, is_new: bool) -> None:
    what, stack = type(object).__name__.lower(), object_stack(view, object)
    if not caller.role.includes(AccessRole.DEPLOY):
        raise caller.missing_role_error(AccessRole.DEPLOY)
    if not isinstance(object, _OF_STACKS):
        raise admin_only_error(caller, f"change the {what}")
    if caller.can_access_stack(stack):
        return
    if not is_new:
        raise Forbidden(f"{caller.permission_summary}, but this changes a {what} outside of it")
    raise _needs_label(caller, what)


def _check_is_new_run(job: Service, new: Object | None, caller: Caller) -> None:
    """A stack's role may start its backup job, but not change the jobs that the cluster creates."""
    name = backup_job_name(job.spec.labels[BACKUP_OF])
    if not (
        isinstance(new, Service)
        and job.spec.name == name
        and _runs_the_same(job.spec, new.spec)
        and (new.spec.mode, new.credentials) == (job.spec.mode, job.credentials)
        and not new.pending_delete
    ):
        remedy = f"to start a backup: shoal service update --force {name}"
        raise admin_only_error(
            caller, f"change the job {job.spec.name}, which the cluster keeps", remedy
        )


def _check_content(
    references: ReferenceChecker, old: Object | None, new: Object, caller: Caller
) -> None:
    if isinstance(new, Stack):
        references.check_bind_sources(old if isinstance(old, Stack) else None, new)
    if not isinstance(new, Service | Network | Secret | Config):
        return
    what, name = type(new).__name__.lower(), new.spec.name
    is_version = isinstance(new, Secret | Config) and new.data_version > 1
    if old is None and not is_version:
        references.check_name_free(what, name, new.spec.labels.get(STACK, ""))
    if not is_being_removed(new):
        old = _unless_leaving(old)  # what comes back is judged like something new
    if isinstance(new, Service):
        if not (isinstance(old, Service) and _runs_the_same(old.spec, new.spec)):
            _check_service(references, new, caller)
    elif isinstance(new, Network):
        had = (
            set(spec_allow_list.network_violations(old.spec)) if isinstance(old, Network) else set()
        )
        for found in sorted(set(spec_allow_list.network_violations(new.spec)) - had):
            raise admin_only_error(caller, f"use {found} in network {name}")
    elif new.spec != getattr(old, "spec", None):
        # Also for new labels, by which a driver may choose what it returns.
        for found in spec_allow_list.secret_or_config_violations(new.spec):
            raise admin_only_error(caller, f"use {found} for {what} {name}")


def _check_network_owner(
    references: ReferenceChecker, before: View, after: View, service: Service, caller: Caller
) -> None:
    """Raise Forbidden if a new sidecar would get into a service with rights from an admin."""
    key, stack = owner_key(service.spec.task_template), service.spec.labels.get(STACK, "")
    if not key or service.pending_delete:
        return
    owner_name = f"{stack}_{key}".lower()
    name = service.spec.labels.get(RUN_OF, service.spec.name)
    if any(one.spec.name == name for one in before.find(Service, network_of=(stack, owner_name))):
        return
    owner = sidecars.owner_of(after, service.spec)
    if owner is None:
        # An admin may create it later. A deployment that has both was checked as a whole.
        if not (references.is_held(owner_name, stack) and _is_in_deployment(after, service)):
            what = f"use the network of service {owner_name}, which does not exist"
            raise admin_only_error(caller, what, "create that service first")
    elif not _could_deploy(references, after, owner, caller):
        what = f"use the network of service {owner.spec.name}, which has rights from an admin"
        raise admin_only_error(caller, what, f"ask one to deploy {name} once")


def _is_in_deployment(view: View, service: Service) -> bool:
    deployments = view.find(Deployment, stack=service.spec.labels.get(STACK, ""))
    steps = (step for one in deployments if one.state == RUNNING for step in one.steps)
    return any(step.name == service.spec.name for step in steps)


def _check_is_not_held(
    held: set[reserved_names.Name], old: Object | None, new: Object | None, caller: Caller
) -> None:
    """Raise Forbidden if the change gives one of the `held` names another meaning, or none."""
    was, now = _unless_leaving(old), _unless_leaving(new)
    part = now or was
    if part is None or (was and now and was.spec == now.spec):
        return
    if (type(part), part.spec.name.lower()) in held:
        what = f"change {type(part).__name__.lower()} {part.spec.name}"
        remedy = "try again when that has ended"
        raise admin_only_error(caller, f"{what} while somebody else's deployment needs it", remedy)


def _unless_leaving(object: Object | None) -> StackObject | None:
    return object if isinstance(object, StackObject) and not is_being_removed(object) else None


def _check_succession(
    references: ReferenceChecker, view: View, old: Service, new: Service, caller: Caller
) -> None:
    """Raise Forbidden if the change of a service gives `caller` what its earlier specs have."""
    name = new.spec.name
    if _runs_the_same(old.spec, new.spec):
        return
    # Earlier tasks run beside the new ones, and a failed update brings the earlier spec back.
    tasks = view.find(Task, service_id=new.id)
    live = {id(task.spec): task for task in tasks if not task.status.state.has_ended}
    running = [_spec_of_task(task, old) for task in live.values()]
    try:
        for spec in (old.spec, new.previous_spec or old.spec, *running):
            for found in spec_allow_list.service_violations(spec):
                raise admin_only_error(caller, f"use {found}")
            references.check_api_socket(spec)
            references.check_network_drivers(spec)
        references.check_volumes(old.spec)
        for spec in running if BACKUP_BEFORE in new.spec.labels else ():  # it is an exec
            references.check_service(replace(new, spec=spec))
    except (Forbidden, Hidden) as error:
        raise Forbidden(f"service {name} has rights from an admin, and {error}") from None


def _check_bystander(
    references: ReferenceChecker,
    before: View,
    after: View,
    service: Service,
    names: set[str],
    caller: Caller,
) -> None:
    """Raise Forbidden or Hidden if changing the objects `names` does harm through `service`."""
    if BACKUP_OF in service.spec.labels:
        return
    for spec in label_references.current_and_rollback_specs(service):
        user = replace(service, spec=spec)
        for late in label_references.find_label_references(spec):
            if not names.isdisjoint(late.candidates):
                old, new = late.resolve(before), late.resolve(after)
                if new is not None and _is_written(before, new):
                    _check_is_no_takeover(references, after, user, late, old, new, caller)
                elif old is not None and (new is None or new.id != old.id):
                    # Without its job, the label would mean whichever job gets that name next.
                    must_exist = late.label == BACKUP_BY and spec is service.spec
                    _check_fallback(references, after, user, late, must_exist, caller)
                    if new is not None:
                        _check_is_no_takeover(references, after, user, late, old, new, caller)
        made = {name(spec.name).lower() for name in (backup_job_name, restore_job_name)}
        for name in made & names if BACKUP_BY in spec.labels else ():
            found = after.find(Service, name=name)
            is_taken = any(before.get(Service, one.id) is None for one in found)
            if is_taken and not _could_deploy(references, after, user, caller):
                raise admin_only_error(
                    caller, f"use the name {name}, which the backups of a service need"
                )


def _is_written(before: View, object: Service | Secret) -> bool:
    """Whether `object` is new or back, or a service that runs something else than before."""
    if isinstance(object, Secret):
        return _unless_leaving(before.get(Secret, object.id)) is None
    old = before.get(Service, object.id)
    return old is None or is_being_removed(old) or not _runs_the_same(old.spec, object.spec)


def _check_is_no_takeover(
    references: ReferenceChecker,
    view: View,
    user: Service,
    late: LabelReference,
    old: Service | Secret | None,
    new: Service | Secret,
    caller: Caller,
) -> None:
    """Raise Forbidden unless `caller` may make a label of `user` mean `new`, as it is now."""
    name, is_own = new.spec.name, caller.can_access_stack(object_stack(view, user))
    is_same_name = old is not None and old.spec.name.lower() == name.lower()
    if late.label not in label_references.POWERFUL:
        # Whoever writes STACK_NAME in a label means that stack's service.
        if not (is_own or is_same_name or "_" in name):
            remedy = f"begin it with {object_stack(view, new)}_"
            raise admin_only_error(
                caller, f"use the name {name}, which another stack refers to", remedy
            )
    elif not is_own:
        use = "backs up" if late.label == BACKUP_BY else "protects a route of"
        raise admin_only_error(caller, f"change {name}, which {use} another stack")
    elif isinstance(new, Service) and (old is None or is_same_name):
        try:
            _check_service(references, _with_volumes(new, user), caller)
        except (Forbidden, Hidden) as error:
            text = f"job {name} gets the volumes of {user.spec.name} for backups, and {error}"
            raise Forbidden(text) from None
    elif not _could_deploy(references, view, user, caller):
        raise Forbidden(
            f"service {user.spec.name} has rights from an admin, and its label {late.label} would "
            f"mean {name}; so {caller.name} may not make this change"
        )


def _check_fallback(
    references: ReferenceChecker,
    view: View,
    user: Service,
    late: LabelReference,
    must_exist: bool,
    caller: Caller,
) -> None:
    """Raise Hidden if, after a removal, a label of `user` would give it a hold on others."""
    stack = object_stack(view, user)
    is_hold = late.label in (*label_references.POWERFUL, APART)
    if (
        is_hold
        and caller.can_access_stack(stack)
        and (must_exist or late.resolve(view) is not None)
    ):
        references.check_label_reference(late, stack)


def _with_volumes(job: Service, of: Service) -> Service:
    """Return `job` with the volumes that it has when it backs up or restores a service."""
    task = job.spec.task_template
    container = task.container_spec or ContainerSpec()
    mounts = (*container.mounts, *volume_mounts(of.spec.task_template))
    task = replace(task, container_spec=replace(container, mounts=mounts))
    return replace(job, spec=replace(job.spec, task_template=task))


def _could_deploy(
    references: ReferenceChecker, view: View, service: Service, caller: Caller
) -> bool:
    try:
        _check_service(references, service, caller)
    except (Forbidden, Hidden):
        return False
    return caller.can_access_stack(object_stack(view, service))


def _check_service(references: ReferenceChecker, service: Service, caller: Caller) -> None:
    if proxy_network.is_proxy(service.spec):  # nodes give it their programs, and all routes' keys
        raise admin_only_error(caller, f"decide what runs in {proxy_network.PROXY}")
    for found in spec_allow_list.service_violations(service.spec):
        raise admin_only_error(caller, f"use {found} in service {service.spec.name}")
    references.check_service(service)


def _runs_the_same(old: ServiceSpec, new: ServiceSpec) -> bool:
    """Whether the change only scales, restarts or removes what an admin may have deployed."""
    return _normalize(replace(new, mode=old.mode)) == _normalize(old)


def _normalize(spec: ServiceSpec) -> ServiceSpec:
    """Drop what changes no container, and sort the lists that Docker's client sorts."""
    if (container := spec.task_template.container_spec) is not None:
        mounts = sorted(container.mounts, key=lambda mount: mount.target)
        ulimits = sorted(container.ulimits, key=lambda limit: limit.name)
        container = replace(container, mounts=tuple(mounts), ulimits=tuple(ulimits))
    task = replace(spec.task_template, container_spec=container, force_update=0)
    labels = {key: value for key, value in spec.labels.items() if key not in GAINED_LABELS}
    return replace(spec, task_template=task, labels=labels)
