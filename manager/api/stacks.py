"""Deploys and removes stacks: services, networks, secrets and configs that belong together.

A change here is one transaction: all objects are checked, and then all or none of them are written.
After that, changed services are updated, as their update settings say. `deployments.py` builds on
this, and adds an order, an outcome and a history.
"""

import datetime as dt
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, TypeVar

import msgspec
from msgspec.structs import replace

from common.clock import Clock
from common.compose.spec_diff import changed_compose_keys, describe_changes
from common.cpu_offload import STEPS_ON_LOOP, run_cpu_bound
from common.docker.list_filters import has_label
from common.errors import Conflict, Invalid, NotFound
from common.ids import IdGenerator
from common.model import extension_labels, project_mounts, task_template
from common.model.access_control import AccessRole
from common.model.audit import sanitize_audit_text
from common.model.base import Annotations, Model, to_builtins
from common.model.caller_context import acting_as, non_admin_caller
from common.model.deployment import Deployment
from common.model.image import RegistryAuth
from common.model.network import IPAM, OVERLAY, Network, NetworkSpec
from common.model.secret import Config, ConfigSpec, Secret, SecretSpec
from common.model.service import Service, ServiceSpec
from common.model.stack import Stack, StackObjectChange, StackSpec
from common.model.stack_inputs import StackInputs
from common.model.stack_run import is_one_off_run
from manager.access.authorization import authorize_new_names
from manager.api import admission, networks, services, sidecar_checks, stack_variables, validate
from manager.api.list_filters import Filters, Test, apply_filters
from manager.api.secrets import K, S, SecretsAndConfigs
from manager.api.viewable_source import viewable_source
from manager.deployments import (
    contents,
    history,
    left_out_services,
    pinned_versions,
    project_files,
    proven_specs,
    removed_dumps,
    removed_stacks,
    repeated_specs,
    version_changes,
)
from manager.orchestrator import secret_versions, service_conflicts
from manager.queries import cluster_volumes, pull_credentials, visibility
from manager.queries.backup_job_template import find_backup_template
from manager.queries.lookup import not_found
from manager.queries.stacks import (
    KINDS,
    P,
    StackObject,
    has_objects,
    stack_names,
    stack_objects,
    undeleted_objects,
)
from manager.routes import error_page, maintenance, validation
from manager.specs.backup_job_names import backup_job_name
from manager.specs.local_volumes import volume_mounts
from manager.store.node_version_checks import check_manager_releases
from manager.store.store import Store, Tx, View
from manager.volume_rules import sharing

PartSpec = ServiceSpec | NetworkSpec | SecretSpec | ConfigSpec
StackChanges = tuple[StackObjectChange, ...]
Parts = list[StackObjectChange]
T = TypeVar("T")

# What it costs to check and write one object, in the steps of `run_cpu_bound`. A service can take
# 2 ms on a slow machine, and no callback of the leader may take 100 ms.
_STEPS_A_PART = 125


class StackSummary(Model, frozen=True, kw_only=True):
    """A stack, with its number of objects of each kind.

    `source` is the compose file, or "" if another client created the stack.
    """

    name: str
    services: int = msgspec.field(default_factory=int)
    networks: int = msgspec.field(default_factory=int)
    secrets: int = msgspec.field(default_factory=int)
    configs: int = msgspec.field(default_factory=int)
    # This is the number of its stopped services.
    stopped: int = 0
    labels: dict[str, str] = msgspec.field(default_factory=dict)
    source: str = ""
    template: str = ""  # `source` with its references to variables, if it has any
    # Only from `get_with_variables`. `pending`: the last deployment's specs, unless it has
    # succeeded.
    inputs: StackInputs | None = None
    pending: tuple[ServiceSpec, ...] = ()
    expires_at: dt.datetime | None = None
    deployment: int = 0  # only from `get_earlier_release`
    leftover: StackInputs | None = None  # only from `get_removed`
    # The variables of earlier holders of the name; with `inputs` or `leftover`
    earlier: tuple[StackInputs, ...] = ()
    # Only `get_removed` sets this, to the spec that the stack had at its removal.
    removed: StackSpec | None = None
    still_removed: tuple[ServiceSpec, ...] = ()  # see `history.services_still_removed`
    # This has `Service.image_env` for each service in `still_removed`.
    image_env: dict[str, tuple[str, ...]] = msgspec.field(default_factory=dict)
    files: tuple[str, ...] = ()  # only from `get_with_files`


class Stacks:
    """Reads, deploys and removes stacks, including those that Docker's client created."""

    def __init__(
        self,
        *,
        store: Store,
        ids: IdGenerator,
        clock: Clock,
        secrets: SecretsAndConfigs[Secret, SecretSpec],
        configs: SecretsAndConfigs[Config, ConfigSpec],
    ) -> None:
        self._store = store
        self._ids = ids
        self._clock = clock
        self._secrets = secrets
        self._configs = configs

    def list(self, filters: Filters) -> Sequence[StackSummary]:
        """Return the stacks that pass the filters and are not empty, sorted by name.

        Raises Invalid for an unknown filter.
        """
        view = self._store.view()
        counts: dict[str, dict[str, int]] = {}
        for kind in KINDS:
            field = f"{kind.__name__.lower()}s"
            for part in undeleted_objects(view, kind):
                if name := part.spec.labels.get(extension_labels.STACK):
                    found = counts.setdefault(name, {})
                    found[field] = found.get(field, 0) + 1
                    if isinstance(part, Service) and part.stopped_at is not None:
                        found["stopped"] = found.get("stopped", 0) + 1
        return apply_filters(
            [_summary(view, name, counts[name]) for name in sorted(counts)], filters, _TESTS
        )

    def get(self, name: str) -> StackSummary:
        """Return the stack with this name. Raises NotFound."""
        found = {stack.name: stack for stack in self.list({})}
        if name not in found:
            raise not_found("stack", name, found)
        return found[name]

    def get_with_variables(self, name: str) -> StackSummary:
        """Return a stack with its variables. Raises NotFound and Forbidden."""
        found, view = self.get(name), self._store.view()
        if (caller := non_admin_caller()) and caller.role is not AccessRole.DEPLOY:
            raise caller.missing_role_error(AccessRole.DEPLOY)
        pending = repeated_specs.pending_specs(view, history.list_deployments(view, name))
        found = _with_removed_services(view, replace(found, pending=pending))
        found = replace(found, earlier=self._earlier_variables(name))
        inputs = next((stack.inputs for stack in view.find(Stack, name=name)), None)
        return replace(found, inputs=stack_variables.inputs_for_caller(self._whole(), name, inputs))

    def get_with_files(self, name: str, path: str) -> StackSummary:
        """Return a stack with the last files of a relative path. Raises NotFound and Forbidden."""
        found = self.get(name)
        if (caller := non_admin_caller()) and caller.role is not AccessRole.DEPLOY:
            raise caller.missing_role_error(AccessRole.DEPLOY)
        names = project_files.last_file_names(self._store.view(), name, path, found.labels)
        return replace(found, files=tuple(names))

    def get_copyable_variables(self, name: str) -> StackSummary | None:
        """Return only the variables of a stack, if the caller may do no more than copy them."""
        caller = non_admin_caller()
        if caller is None or caller.can_access_stack(name) or not caller.can_copy_variables(name):
            return None
        inputs = stack_variables.variables_to_copy(self._whole(), name)
        return None if inputs is None else StackSummary(name=name, inputs=inputs)

    def _earlier_variables(self, name: str) -> tuple[StackInputs, ...]:
        records = removed_stacks.readable_earlier(self._whole(), name)
        return tuple(
            StackInputs(files=one.files, project_files=one.project_files) for one in records
        )

    def _whole(self) -> View:
        with acting_as(None):
            return self._store.view()

    def get_removed(self, name: str) -> StackSummary | None:
        """Return what a removed stack has left, if the caller may have it."""
        if (caller := non_admin_caller()) and caller.role is not AccessRole.DEPLOY:
            return None
        with acting_as(None):
            view = self._store.view()
        leftover = removed_stacks.readable_leftover(view, name)
        if leftover is None or has_objects(view, name):
            return None
        inputs = stack_variables.inputs_for_caller(view, name, leftover)
        found = StackSummary(name=name, earlier=self._earlier_variables(name))
        if inputs is not None and any(file.variables for file in inputs.files):
            # Commands of release 0.7.0 would demand the remembered files of any other project.
            found = replace(found, leftover=replace(inputs, options=None))
        if (stack := removed_stacks.readable_stack(view, name)) is not None:
            stack = replace(stack, inputs=inputs, file_origins=None, credentials={})
            found = _with_removed_services(view, replace(found, removed=stack))
        return found

    def list_outdated_dumps(self, name: str) -> Sequence[str]:
        """Return the volumes that the command deletes after the removal of a stack."""
        view = self._whole()
        is_reader = removed_stacks.readable_stack(view, name) is not None
        return removed_dumps.outdated(view, name) if is_reader else []

    def get_earlier_release(self, name: str, number: int) -> StackSummary:
        """Return a stack as deployment `number` had it, with the services in `pending`.

        0 means the last other release. Raises the errors of `get_with_variables`, and Invalid.
        """
        self.get_with_variables(name)
        view = self._store.view()
        deployments = history.list_deployments(view, name)
        if not number:
            other = history.last_other_release(deployments)
            if other is None:
                raise Invalid(
                    f"stack {name} has no earlier release that succeeded; see: "
                    f"shoal stack history {name}"
                )
            number = other.number
        target = history.rollback_target(deployments, name, number)
        earlier = proven_specs.with_proven_specs(view, target, contents.unpack(target).stack)
        return StackSummary(
            name=name,
            labels=earlier.labels,
            source=earlier.source,
            inputs=stack_variables.inputs_for_caller(self._whole(), name, earlier.inputs),
            pending=earlier.services,
            deployment=number,
        )

    async def deploy(self, spec: StackSpec, *, prune: bool = True) -> StackChanges:
        """Deploy a stack. With `prune`, remove its objects that are not in `spec`.

        Raises Invalid, NotSupported, Forbidden (a reserved network name), NotFound (a missing
        object), or Conflict (such as a port that is in use outside the stack). After each of these
        errors, nothing has changed.
        """
        spec = await self.in_thread_if_large(spec, self.prepare_spec)
        return await self.commit(lambda tx: self.write_objects(tx, spec, prune=prune), spec)

    async def in_thread_if_large(self, spec: StackSpec, work: Callable[[StackSpec], T]) -> T:
        """Return `work(spec)`, apart from the event loop if the stack is large."""
        return await run_cpu_bound(_steps(spec), lambda: work(spec))

    async def commit(self, write: Callable[[Tx], T], spec: StackSpec) -> T:
        """Run a transaction that changes a stack, apart from the event loop if that is large."""
        view, label = self._store.view(), extension_labels.STACK
        stored = sum(
            part.spec.labels.get(label) == spec.name for kind in KINDS for part in view.all(kind)
        )
        if max(_steps(spec), stored * _STEPS_A_PART) > STEPS_ON_LOOP:
            return await self._store.update_in_thread(write)
        return await self._store.update(write)

    @task_template.shared_render_budget(task_template.STACK)
    def prepare_spec(self, spec: StackSpec) -> StackSpec:
        """Return `spec` with its labels and defaults. Raises Invalid, NotSupported, Forbidden."""
        spec = _labelled(spec)
        self._check(spec)
        view = self._store.view()
        if spec.left_out is not None:
            check_manager_releases(self._whole(), "partial_deployments")
            label = {extension_labels.STACK: spec.name}
            others = (_labelled_service(service, label) for service in spec.left_out)
            spec = replace(spec, left_out=tuple(map(admission.admit_left_out, others)))
        admitted = admission.admit_stack(view, spec.services, spec.left_out or ())
        return replace(spec, services=admitted)

    def write_objects(self, tx: Tx, spec: StackSpec, *, prune: bool) -> StackChanges:
        """Write a whole stack that `prepare_spec` has returned. Raises the errors of `deploy`."""

        if prune and spec.left_out is not None:
            raise Invalid("a stack with LeftOut removes nothing; set Prune to false")

        def remove_others(kind: type[P], wanted: Iterable[PartSpec]) -> Iterable[StackObjectChange]:
            return _remove_others(tx, spec.name, kind, wanted) if prune else ()

        authorize_new_names(
            tx,
            [(Service, one) for one in spec.services]
            + [(Network, one) for one in spec.networks]
            + [(Secret, one) for one in spec.secrets]
            + [(Config, one) for one in spec.configs],
        )
        # New versions of secrets and configs also change services, so remember the services as
        # they were before.
        before = {old.spec.name.lower(): old for old in stack_objects(tx, spec.name, Service)}
        parts = [
            *stack_variables.diff_inputs(next(iter(tx.find(Stack, name=spec.name)), None), spec)
        ]
        # Services go first: new ones may use their ports, and they need no new version of a secret.
        removed_services = list(remove_others(Service, spec.services))
        parts += self.write_shared_objects(tx, spec)
        parts += removed_services
        parts += self._put_services(tx, spec, before)
        parts += remove_others(Network, spec.networks)
        parts += remove_others(Secret, spec.secrets)
        parts += remove_others(Config, spec.configs)
        self.store_compose_file(tx, spec)
        return _with_titles(parts, [*(old.spec for old in before.values()), *spec.services])

    def write_shared_objects(self, tx: Tx, spec: StackSpec, spared: Collection[str] = ()) -> Parts:
        """Write the networks, secrets and configs of a stack, and which volumes it shares.

        The services with the ids in `spared` keep their versions of secrets and configs.
        """
        name = spec.name
        spared = {*spared, *(service.id for service in left_out_services.find(tx, spec))}
        sharing.record_shared_volumes(tx, spec.services, spec.left_out or ())
        parts = [self._put_network(tx, name, each) for each in spec.networks]
        parts += [
            _put_file(tx, name, self._secrets, each, spec.kept_secrets, spared)
            for each in spec.secrets
        ]
        parts += [
            _put_file(tx, name, self._configs, each, spec.kept_configs, spared)
            for each in spec.configs
        ]
        return parts

    async def remove(self, name: str) -> StackChanges:
        """Remove all objects of the stack in one transaction.

        Raises NotFound, or Conflict if something outside the stack uses its networks, secrets or
        configs.
        """
        return await self.commit(lambda tx: self.remove_objects(tx, name), StackSpec(name=name))

    def remove_objects(self, tx: Tx, name: str) -> StackChanges:
        """Remove all objects of the stack. Raises the errors of `remove`."""
        version_changes.record_versions(tx, name)
        # Before its other objects, or its secrets and configs would be kept for rollbacks.
        for stack in tx.find(Stack, name=name):
            removed_stacks.retire(tx, stack)
        for deployment in tx.find(Deployment, stack=name):  # names of stacks can differ in case
            tx.delete(Deployment, deployment.id)
        specs = [service.spec for service in stack_objects(tx, name, Service)]
        parts = [part for kind in KINDS for part in _remove_others(tx, name, kind, ())]
        if not parts:
            raise not_found("stack", name, filter(None, stack_names(self._store.visible_view(tx))))
        maintenance.end_for_stack(tx, name)
        return _with_titles(parts, specs)

    def _check(self, spec: StackSpec) -> None:
        validate.name("stack", spec.name)
        for group in (spec.services, spec.networks, spec.secrets, spec.configs):
            given = Counter(each.name.lower() for each in group)
            if twice := next((name for name in given if given[name] > 1), None):
                raise Invalid(f"stack {spec.name}: {twice} is given twice; name it once")
        if unknown := spec.credentials.keys() - {service.name for service in spec.services}:
            raise Invalid(
                f"credentials are for {min(unknown)}, which is not a service of the stack"
            )
        for network in spec.networks:
            networks.validate_spec(network)
        _check_files(self._secrets, spec.secrets, spec.kept_secrets)
        _check_files(self._configs, spec.configs, spec.kept_configs)

    def _put_network(self, tx: Tx, stack: str, spec: NetworkSpec) -> StackObjectChange:
        old = _own(tx, stack, Network, spec.name)
        if old is None:
            made = networks.store_new_network(tx, self._ids.new(), spec)
            return _part(made, "create")
        if different := _differing(old.spec, spec):
            raise Conflict(
                f"network {spec.name} cannot be changed ({', '.join(different)}): give the changed "
                "one another name, or remove the stack first"
            )
        changed = replace(old.spec, labels=spec.labels, attachable=spec.attachable)
        return _part(tx.put(replace(old, spec=changed)), "", old)

    def _put_services(
        self, tx: Tx, spec: StackSpec, before: Mapping[str, Service]
    ) -> Iterable[StackObjectChange]:
        """Store all services, and then check that they do not conflict with any other service."""
        now = self._clock.now()
        pairs: list[tuple[Service, Service | None]] = []
        for each in spec.services:
            _own(tx, spec.name, Service, each.name)
            old, auth = before.get(each.name.lower()), spec.credentials.get(each.name)
            pairs.append((put_service(tx, self._ids, each, old, now, auth), old))
        service_conflicts.check_no_conflicts(tx, *(service for service, _ in pairs))
        sidecar_checks.check_pairs(tx, *(service for service, _ in pairs))
        return [_part(service, "" if old else "create", old) for service, old in pairs]

    def store_compose_file(self, tx: Tx, spec: StackSpec) -> None:
        """Write the compose file, the variables and the labels of a stack."""
        stored = Annotations(name=spec.name, labels=spec.labels)
        old = next(iter(tx.find(Stack, name=spec.name)), None)
        if old is not None:
            removed_stacks.forget_history(tx, old.spec.name)
        id = old.id if old is not None else self._ids.new()
        expiry = old.expiry if old is not None else None
        stack = Stack(
            id=id,
            spec=stored,
            source=spec.source,
            inputs=stack_variables.inputs_to_store(tx, old, spec),
            file_origins=spec.file_origins or (old.file_origins if old is not None else None),
            # A new stack under the name of an expired one keeps the volumes that are left.
            expiry=None if expiry is None or expiry.is_over else expiry,
            leftover=removed_stacks.leftover_beside(tx, spec.name, spec.inputs),
            displaced=removed_stacks.displaced_by(tx, spec.name, spec.inputs),
        )
        if stack.is_removed:  # it has neither a compose file nor inputs
            stack = replace(stack, inputs=StackInputs())
        if old is None or (old.spec, old.source, old.inputs, old.file_origins, old.expiry) != (
            stored,
            stack.source,
            stack.inputs,
            stack.file_origins,
            stack.expiry,
        ):
            tx.put(stack)


def _steps(spec: StackSpec) -> int:
    services = (*spec.services, *(spec.left_out or ()))
    parts = sum(map(len, (services, spec.networks, spec.secrets, spec.configs)))
    # A volume costs about as much as a service.
    parts += sum(len(list(volume_mounts(service.task_template))) for service in services)
    files: tuple[SecretSpec | ConfigSpec, ...] = (*spec.secrets, *spec.configs)
    templates = (one for one in files if one.templating is not None)
    return max(parts * _STEPS_A_PART, task_template.estimate_render_cost(*services, *templates))


def put_service(
    tx: Tx,
    ids: IdGenerator,
    spec: ServiceSpec,
    old: Service | None,
    now: dt.datetime,
    auth: RegistryAuth | None,
    *,
    force: bool = False,
) -> Service:
    """Create a service of a stack, or change `old`. With `force`, its tasks are replaced.

    A service that becomes a job, or ceases to be one, is created anew.
    """
    with admission.prefix_service_errors(spec.name):
        if old is not None and old.spec.mode.is_job != spec.mode.is_job:
            services.mark_service_removed(tx, old)
            auth = auth or pull_credentials.find(old, spec.task_template)
            old = None
        if old is None:
            return services.store_new_service(tx, ids.new(), spec, now, auth)
        pinned_versions.keep_for(tx, old, spec)
        forced = old.spec.task_template.force_update + force
        wanted = replace(spec, task_template=replace(spec.task_template, force_update=forced))
        return services.store_service_update(tx, old, wanted, now, auth)


def _own(view: View, stack: str, kind: type[P], name: str) -> P | None:
    """Return the object `name` of the stack, or None.

    Raises Conflict if an object with this name does not belong to the stack.
    """
    for found in view.find(kind, name=name):
        if found.spec.labels.get(extension_labels.STACK) != stack:
            raise Conflict(
                f"{kind.__name__.lower()} {name} exists and does not belong to stack {stack}: "
                "remove it, or give the stack's another name"
            )
        return found
    return None


def _check_files(files: SecretsAndConfigs[K, S], specs: Sequence[S], kept: Sequence[str]) -> None:
    """Check the secrets or configs. Those in `kept` are checked when they have their data."""
    if wrong := set(kept) - {spec.name for spec in specs if not spec.data}:
        raise Invalid(f"{min(wrong)} is to keep its data: give it in the stack, without Data")
    for spec in specs:
        if spec.name not in kept:
            files.validate_spec(spec)


def _put_file(
    tx: Tx,
    stack: str,
    files: SecretsAndConfigs[K, S],
    spec: S,
    kept: Sequence[str],
    spared: Collection[str],
) -> StackObjectChange:
    kind = files.kind
    old = _own(tx, stack, kind, spec.name)
    if spec.name in kept:
        if old is None:
            what = f"{kind.__name__.lower()} {spec.name}"
            raise NotFound(
                f"{what} is not deployed, so it has no data to keep; use: shoal stack deploy"
            )
        spec = replace(spec, data=old.spec.data)
        files.validate_spec(spec)
    id = files.store_version(tx, old, spec, spared).id
    new = tx.get(kind, id)
    assert new is not None  # this transaction has just written it
    return _part(new, "" if old else "create", old)


def _remove_others(
    tx: Tx, stack: str, kind: type[P], wanted: Iterable[PartSpec]
) -> Iterator[StackObjectChange]:
    """Remove the stack's objects of `kind` that are not in `wanted`."""
    kept = {spec.name.lower() for spec in wanted}
    for part in stack_objects(tx, stack, kind):
        if part.spec.name.lower() not in kept:
            remove_stack_object(tx, part)
            yield _part(part, "remove")


def remove_services(tx: Tx, unwanted: Sequence[Service]) -> StackChanges:
    for service in unwanted:
        remove_stack_object(tx, service)
    return tuple(_part(service, "remove") for service in unwanted)


def remove_stack_object(tx: Tx, part: StackObject) -> None:
    """Remove an object of a stack. Raises Conflict if it is in use."""
    match part:
        case Service():
            services.mark_service_removed(tx, part)
        case Network():
            _check_unused(tx, part)
            networks.check_no_containers(tx, part)
            tx.put(replace(part, pending_delete=True))
        case Secret() | Config():
            _check_unused(tx, part)
            routed = validation.services_using_secret(tx, part) if isinstance(part, Secret) else []
            secret_versions.retire(tx, part, history.deployments_using)
            validation.check_routes(tx, routed)  # their labels mean an external secret now


def _check_unused(view: View, part: Network | Secret | Config) -> None:
    """Raise Conflict if a service or volume uses `part`, which is to be removed.

    Services that are being removed do not count, nor do one-off commands.
    """
    if isinstance(part, Network):
        found = view.find(Service, network=part.id)
    else:
        found = secret_versions.services_using(view, part)
    if isinstance(part, Secret):
        routed = validation.services_using_secret(view, part)
        found += [one for one in routed if not validation.has_fallback_secret(view, one, part)]
    if isinstance(part, Config):
        found += error_page.services_using(view, part)
    users = [
        visibility.describe_if_visible(service)
        for service in found
        if not (service.pending_delete or is_one_off_run(service) or _follows_others(view, service))
    ]
    if isinstance(part, Secret):
        volumes = cluster_volumes.volumes_using_secret(view, part.spec.name)
        users += [f"volume {name}" for name in volumes]
    if users:
        raise Conflict(
            f"{type(part).__name__.lower()} {part.spec.name} is in use by "
            f"{', '.join(dict.fromkeys(users))}, so it cannot leave the stack; change or remove "
            "that first"
        )


def _follows_others(view: View, job: Service) -> bool:
    """Whether `job` is a backup job that the leader will remove, or copy from its template."""
    name = job.spec.labels.get(extension_labels.BACKUP_OF, "")
    return job.spec.name == backup_job_name(name) and all(
        extension_labels.BACKUP not in one.spec.labels
        or find_backup_template(view, one) is not None
        for one in view.find(Service, name=name)
    )


def _labelled(spec: StackSpec) -> StackSpec:
    """Return `spec` with the stack's label on all objects and containers."""
    label = {extension_labels.STACK: spec.name}
    return replace(
        spec,
        services=tuple(_labelled_service(service, label) for service in spec.services),
        networks=tuple(replace(each, labels=each.labels | label) for each in spec.networks),
        secrets=tuple(replace(each, labels=each.labels | label) for each in spec.secrets),
        configs=tuple(replace(each, labels=each.labels | label) for each in spec.configs),
    )


def _labelled_service(spec: ServiceSpec, label: dict[str, str]) -> ServiceSpec:
    template = spec.task_template
    if template.container_spec is not None:
        container = template.container_spec
        container = replace(container, labels=container.labels | label)
        template = replace(template, container_spec=container)
    return replace(spec, labels=spec.labels | label, task_template=template)


def _differing(old: NetworkSpec, new: NetworkSpec) -> list[str]:
    """Return the fields that differ between two specs of a network, and cannot be changed.

    Subnets are compared only if `new` has any.
    """
    pairs = {
        "driver": (old.driver or OVERLAY, new.driver or OVERLAY),
        "internal": (old.internal, new.internal),
        "enable_ipv6": (bool(old.enable_ipv6), bool(new.enable_ipv6)),
        "driver_opts": (old.options or {}, new.options or {}),
    }
    if asked := (new.ipam or IPAM()).config:
        pairs["ipam"] = ((old.ipam or IPAM()).config, asked)
    return [name for name, (before, after) in pairs.items() if before != after]


def _part(part: StackObject, action: str, old: StackObject | None = None) -> StackObjectChange:
    """Return a description of what a deployment has done with one object.

    If `action` is "", compare `part` with `old` to find the action.
    """
    pair = (to_builtins(old.spec), to_builtins(part.spec)) if old is not None else ({}, {})
    fields = tuple(dict.fromkeys(describe_changes(*pair)))
    return StackObjectChange(
        kind=type(part).__name__.lower(),
        action=action or ("update" if fields else "keep"),
        name=part.spec.name,
        id=part.id,
        changed=fields,
        keys=changed_compose_keys(*pair) if fields else None,
    )


def _with_titles(parts: Iterable[StackObjectChange], specs: Iterable[ServiceSpec]) -> StackChanges:
    mounts = (
        one for spec in specs for one in project_mounts.from_spec(spec.task_template.container_spec)
    )
    paths = {
        ("secret", name): sanitize_audit_text(one.source) for one in mounts for name in one.secrets
    }
    return tuple(replace(part, title=paths.get((part.kind, part.name), "")) for part in parts)


def _with_removed_services(view: View, summary: StackSummary) -> StackSummary:
    removed = history.services_still_removed(view, summary.name)
    return replace(
        summary,
        still_removed=tuple(service.spec for service in removed.values()),
        image_env={name: service.image_env for name, service in removed.items()},
    )


def _summary(view: View, name: str, counts: dict[str, Any]) -> StackSummary:
    for stack in view.find(Stack, name=name):
        summary = StackSummary(name=name, labels=stack.spec.labels, **counts)
        if stack.expiry is not None and not stack.expiry.is_over:
            summary = replace(summary, expires_at=stack.expiry.at)
        caller = non_admin_caller()
        if caller is not None and caller.role is not AccessRole.DEPLOY:
            return replace(summary, source=viewable_source(stack))
        template = (stack.inputs.template or "") if stack.inputs else ""
        return replace(summary, source=stack.source, template=template)
    return StackSummary(name=name, **counts)


_TESTS: dict[str, Test[StackSummary]] = {
    "name": lambda stack, value: stack.name.startswith(value),
    "label": lambda stack, value: has_label(stack.labels, value),
}
