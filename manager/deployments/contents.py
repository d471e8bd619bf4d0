"""Takes a copy of a whole stack for a deployment, and reads it again. Does no I/O.

The copy refers to networks, secrets and configs by name, because a rollback may have to create them
again. It has no data of secrets and configs: their versions stay in the store instead.
"""

import datetime as dt
import functools
import zlib
from collections.abc import Iterator

import msgspec
from msgspec.structs import replace

from common.compose.spec_diff import changed_compose_keys, describe_changes
from common.errors import Conflict
from common.model import proxy_network
from common.model.base import Model, to_builtins
from common.model.deployment import Deployment
from common.model.image import RegistryAuth
from common.model.network import Network
from common.model.secret import Config, Secret
from common.model.service import ReplicatedService, Service, ServiceMode, ServiceSpec
from common.model.stack import Stack, StackObjectChange, StackSpec
from manager.deployments import pinned_versions
from manager.queries import pull_credentials
from manager.queries.stacks import stack_objects
from manager.specs import extensions, revisions
from manager.store.view import View


class Sender(Model, frozen=True, kw_only=True):
    """Who has asked for a step, and how. The fields are those of `Deployment`."""

    by: str = ""
    via: str = ""
    limited_to: tuple[str, ...] | None = None
    rollback_on_failure: bool = False


class DeploymentContents(Model, frozen=True, kw_only=True):
    """The stack as a deployment wants it, and what the deployment changes for that."""

    stack: StackSpec
    parts: tuple[StackObjectChange, ...] = ()
    author: str = ""
    began_at: dt.datetime | None = None  # as in `DeploymentRequest`
    # The services without a number of replicas in the file, and those that keep their current one
    unnumbered: tuple[str, ...] | None = None
    keep_scale: tuple[str, ...] = ()
    # It has named its services, which may be all. An older leader may drop this, and ignores it.
    is_partial: bool = False
    # By the names of the steps that it has taken over; see `carried_steps.py`
    carried: dict[str, Sender] = msgspec.field(default_factory=dict)
    at_removal: StackSpec | None = None  # set if the stack was removed after this deployment
    # `Service.image_env` by the services' names. It shows which of them are databases.
    image_env_at_removal: dict[str, tuple[str, ...]] = msgspec.field(default_factory=dict)


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(DeploymentContents)


def pack(contents: DeploymentContents) -> bytes:
    return zlib.compress(_encoder.encode(contents))


def unpack(deployment: Deployment) -> DeploymentContents:
    return _unpack(deployment.packed)


@functools.lru_cache(maxsize=4)  # clients poll a running deployment
def _unpack(packed: bytes) -> DeploymentContents:
    return _decoder.decode(zlib.decompress(packed))


def snapshot_stack(view: View, name: str) -> StackSpec:
    """Return the stack as it is in `view`."""
    stored = next(iter(view.find(Stack, name=name)), None)
    services = sorted(stack_objects(view, name, Service), key=lambda service: service.spec.name)
    return StackSpec(
        name=name,
        labels=stored.spec.labels if stored is not None else {},
        source=stored.source if stored is not None else "",
        inputs=stored.inputs if stored is not None else None,
        file_origins=stored.file_origins if stored is not None else None,
        services=tuple(by_name(view, service.spec) for service in services),
        networks=tuple(network.spec for network in stack_objects(view, name, Network)),
        secrets=tuple(replace(one.spec, data=b"") for one in stack_objects(view, name, Secret)),
        configs=tuple(replace(one.spec, data=b"") for one in stack_objects(view, name, Config)),
    )


def by_name(view: View, spec: ServiceSpec) -> ServiceSpec:
    """Return `spec` as the copy of a stack has it."""

    def name_of(kind: type[Network | Secret | Config], id: str, otherwise: str) -> str:
        found = view.get(kind, id)
        return otherwise if found is None else found.spec.name

    template = spec.task_template
    networks = tuple(
        replace(attachment, target=name_of(Network, attachment.target, attachment.target))
        for attachment in template.networks or spec.networks
        # A service with a route joins it by itself.
        if attachment.target != proxy_network.NETWORK_ID
    )
    if (container := template.container_spec) is not None:
        secrets = tuple(
            replace(one, secret_id="", secret_name=name_of(Secret, one.secret_id, one.secret_name))
            for one in container.secrets
        )
        configs = tuple(
            replace(one, config_id="", config_name=name_of(Config, one.config_id, one.config_name))
            for one in container.configs
        )
        container = replace(container, secrets=secrets, configs=configs)
    template = replace(template, networks=networks, container_spec=container, force_update=0)
    return replace(spec, task_template=template, networks=())


def matches_task_spec(view: View, service: Service, copy: ServiceSpec) -> bool:
    """Whether the tasks of `service` have the spec that they have in `copy`."""
    return by_name(view, service.spec).task_template == by_name(view, copy).task_template


def rollback_spec(view: View, deployment: Deployment) -> StackSpec:
    """Return the stack of `deployment`, with the data of its secrets and configs.

    Raises Conflict if somebody has removed one of them.
    """
    stack = unpack(deployment).stack
    current = set(deployment.files).difference(pinned_versions.pinned_ids(stack))

    def data(kind: type[Secret | Config], name: str) -> bytes:
        for version in view.find(kind, versions_of=name):
            if version.id in current:
                return version.spec.data
        raise Conflict(
            f"{kind.__name__.lower()} {name} of deployment {deployment.number} was removed; "
            "deploy that version's files again instead"
        )

    return replace(
        stack,
        credentials=_lost_logins(view, stack),
        services=tuple(map(_without_scale, stack.services)),
        secrets=tuple(replace(one, data=data(Secret, one.name)) for one in stack.secrets),
        configs=tuple(replace(one, data=data(Config, one.name)) for one in stack.configs),
    )


def with_data_of(changed: StackSpec, earlier: StackSpec) -> StackSpec:
    """Return `changed`, in which the kept secrets and configs are those of `earlier`.

    So are the services that are not in its compose file, as after --no-prune.
    """
    changed = pinned_versions.inherit(changed, earlier)
    services = {service.name: service for service in earlier.services}
    services |= {new.name: _without_scale(new) for new in changed.services}
    secrets = {secret.name: secret for secret in earlier.secrets}
    secrets |= {new.name: new for new in changed.secrets if new.name not in changed.kept_secrets}
    configs = {config.name: config for config in earlier.configs}
    configs |= {new.name: new for new in changed.configs if new.name not in changed.kept_configs}
    return replace(
        earlier,
        source=changed.source,
        inputs=changed.inputs,
        services=tuple(services.values()),
        secrets=tuple(secrets.values()),
        configs=tuple(configs.values()),
    )


def _lost_logins(view: View, stack: StackSpec) -> dict[str, RegistryAuth]:
    """Return for each removed service of `stack` the stack's latest login for its repository."""
    present = {one.spec.name: one for one in stack_objects(view, stack.name, Service)}
    removed = {name: one for name, one in _repositories(stack).items() if name not in present}
    logins: dict[str, RegistryAuth] = {}
    for deployment in sorted(view.find(Deployment, stack=stack.name), key=lambda one: one.number):
        if removed and any(step.auth for step in deployment.steps):
            repositories = _repositories(unpack(deployment).stack)
            logins |= {repositories[step.name]: step.auth for step in deployment.steps if step.auth}
    logins |= {one.repository: one.auth for other in present.values() for one in other.credentials}
    return {name: logins[one] for name, one in removed.items() if one in logins}


def _repositories(stack: StackSpec) -> dict[str, str]:
    return {
        one.name: pull_credentials.image_repository(one.task_template) for one in stack.services
    }


def omit_autoscaled_replicas(copy: StackSpec, asked: StackSpec) -> StackSpec:
    """Leave out the replicas of the autoscaled services for which `asked` has no number.

    The autoscaler can change them while the service waits for a migration.
    """
    modes = ((spec.name, spec.mode.replicated) for spec in asked.services)
    fixed = {name for name, mode in modes if mode is not None and mode.replicas is not None}
    specs = (spec if spec.name in fixed else _without_scale(spec) for spec in copy.services)
    return replace(copy, services=tuple(specs))


def _without_scale(spec: ServiceSpec) -> ServiceSpec:
    """Leave out the replicas of an autoscaled service, which follow the present load."""
    if extensions.parse_stored(spec).autoscale is None:
        return spec
    return replace(spec, mode=ServiceMode(replicated=ReplicatedService()))


def drift_since(view: View, deployment: Deployment) -> Iterator[StackObjectChange]:
    """Yield what others have changed in the stack since `deployment`, such as `service update`."""
    contents = unpack(deployment)
    wanted = {spec.name: spec for spec in contents.stack.services}
    held = {step.name: step for step in deployment.steps if step.is_pending}
    leaving = {part.id for part in contents.parts if part.action == "remove"}
    for service in stack_objects(view, deployment.stack, Service):
        name, spec = service.spec.name, wanted.pop(service.spec.name, None)
        step = held.get(name)
        if service.id in leaving or (
            step and step.revision == revisions.current_revision(service).number
        ):
            continue
        if spec is None:
            yield StackObjectChange(kind="service", action="create", name=name, id=service.id)
            continue
        if name in (contents.unnumbered or ()):
            spec = replace(spec, mode=service.spec.mode)
        pair = [to_builtins(_without_scale(by_name(view, one))) for one in (spec, service.spec)]
        if texts := tuple(dict.fromkeys(describe_changes(*pair))):
            yield StackObjectChange(
                kind="service",
                action="update",
                name=name,
                id=service.id,
                changed=texts,
                keys=changed_compose_keys(*pair),
            )
    for name in wanted:
        if name not in held or held[name].service_id:
            yield StackObjectChange(kind="service", action="remove", name=name)
    for file in secrets_and_configs(view, deployment.stack):
        if file.id not in deployment.files and file.id not in leaving:
            action = "update" if file.data_version > 1 else "create"
            kind = type(file).__name__.lower()
            yield StackObjectChange(kind=kind, action=action, name=file.spec.name, id=file.id)


def secrets_and_configs(view: View, stack: str) -> list[Secret | Config]:
    """Return the current versions of the stack's secrets and configs."""
    return [*stack_objects(view, stack, Secret), *stack_objects(view, stack, Config)]


def spec_image(spec: ServiceSpec) -> str:
    container = spec.task_template.container_spec
    return container.image if container is not None else ""


def are_same(first: StackSpec, second: StackSpec) -> bool:
    return _sorted(first) == _sorted(second)


def _sorted(stack: StackSpec) -> StackSpec:
    """Sort by name. In a copy, new objects are in the order of a rehearsal's random ids."""
    return replace(
        stack,
        networks=tuple(sorted(stack.networks, key=lambda one: one.name)),
        secrets=tuple(sorted(stack.secrets, key=lambda one: one.name)),
        configs=tuple(sorted(stack.configs, key=lambda one: one.name)),
    )
