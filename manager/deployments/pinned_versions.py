"""Lets a service that a deployment has left out keep its secrets and configs. Does no I/O.

A deployment's copy of the stack refers to them by name, which means their current version. A
reference to an older version also has its id, so that `stack env` and rollbacks can keep it.
"""

from collections.abc import Collection, Iterable

from msgspec.structs import replace

from common.model.caller_context import non_admin_caller
from common.model.deployment import Deployment
from common.model.extension_labels import STACK
from common.model.secret import Config, Secret
from common.model.service import Service, ServiceSpec
from common.model.stack import StackSpec
from manager.deployments.readers import may_read_deployment
from manager.orchestrator.secret_versions import referenced_ids, with_version_ids
from manager.queries.stacks import stack_objects
from manager.store.view import Tx, View


def pinned_ids(copy: StackSpec) -> list[str]:
    """Return the ids of the older versions in a deployment's copy."""
    return sorted({id for service in copy.services for id in referenced_ids(service) if id})


def pin_old_versions(view: View, copy: StackSpec) -> StackSpec:
    """Return the `copy` of the stack in `view`, with the older versions that its services have."""
    deployed = (service.spec for service in stack_objects(view, copy.name, Service))
    secrets = {secret.name for secret in copy.secrets}
    configs = {config.name for config in copy.configs}
    return _pin(copy, (_only_old(view, spec) for spec in deployed), secrets, configs)


def pin_service(view: View, copy: ServiceSpec, stored: ServiceSpec) -> ServiceSpec:
    """Return the `copy` of the spec `stored`, with its older versions that still exist."""
    container = copy.task_template.container_spec
    secrets = {one.secret_name for one in container.secrets} if container else set()
    configs = {one.config_name for one in container.configs} if container else set()
    return _pin(StackSpec(services=(copy,)), [_only_old(view, stored)], secrets, configs).services[
        0
    ]


def pin_replaced(before: View, after: View, copy: ServiceSpec) -> ServiceSpec:
    """Let `copy` keep the versions that it means in `before`, if `after` has newer ones."""

    def current(kind: type[Secret | Config], name: str) -> str:
        return next((version.id for version in before.find(kind, name=name)), "")

    stored = with_version_ids(
        copy,
        lambda reference: current(Secret, reference.secret_name),
        lambda reference: current(Config, reference.config_name),
    )
    return pin_service(after, copy, stored)


def inherit(spec: StackSpec, earlier: StackSpec) -> StackSpec:
    """Give `spec` the pins of the copy `earlier`, for the secrets and configs that it keeps."""
    return _pin(spec, earlier.services, spec.kept_secrets, spec.kept_configs)


def inherit_unless_rotated(
    view: View, spec: StackSpec, last: StackSpec, files: Collection[str]
) -> StackSpec:
    """Like `inherit`, but do not pin a secret or config that was rotated since `last`."""

    def unrotated(kind: type[Secret | Config], names: Iterable[str]) -> set[str]:
        return {name for name in names for one in view.find(kind, name=name) if one.id in files}

    secrets = unrotated(Secret, spec.kept_secrets)
    return _pin(spec, last.services, secrets, unrotated(Config, spec.kept_configs))


def keep_for(tx: Tx, service: Service, spec: ServiceSpec) -> None:
    """Let `service` have the versions that `spec` pins, also if it was created after them."""
    stack = service.spec.labels.get(STACK)
    for id in referenced_ids(spec):
        version = tx.get(Secret, id) or tx.get(Config, id)
        if version is None or not version.needed_by or service.id in version.needed_by:
            continue
        keepers = (past for past in tx.find(Deployment, file=id) if past.stack == stack)
        if any(may_read_deployment(past, non_admin_caller()) for past in keepers):
            tx.put(replace(version, needed_by=(*version.needed_by, service.id)))


def _only_old(view: View, spec: ServiceSpec) -> ServiceSpec:
    def if_old(version: Secret | Config | None) -> str:
        return version.id if version is not None and version.needed_by else ""

    return with_version_ids(
        spec,
        lambda reference: if_old(view.get(Secret, reference.secret_id)),
        lambda reference: if_old(view.get(Config, reference.config_id)),
    )


def _pin(
    stack: StackSpec,
    sources: Iterable[ServiceSpec],
    secrets: Collection[str],
    configs: Collection[str],
) -> StackSpec:
    """Give the references to `secrets` and `configs` the ids that they have in `sources`."""
    containers = {source.name: source.task_template.container_spec for source in sources}

    def pinned(spec: ServiceSpec) -> ServiceSpec:
        source = containers.get(spec.name)
        if source is None:
            return spec
        of_secrets = {
            r.secret_name: r.secret_id for r in source.secrets if r.secret_name in secrets
        }
        of_configs = {
            r.config_name: r.config_id for r in source.configs if r.config_name in configs
        }
        return with_version_ids(
            spec,
            lambda reference: reference.secret_id or of_secrets.get(reference.secret_name, ""),
            lambda reference: reference.config_id or of_configs.get(reference.config_name, ""),
        )

    return replace(stack, services=tuple(map(pinned, stack.services)))
