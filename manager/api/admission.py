"""Turns the spec that a client has sent into the one that is stored, whatever the entrance.

`admit_spec` validates it, before the transaction. `resolve_spec` resolves its names and adds
defaults, within it. The entrances differ only in what `admit_stack` and `admit_deployment` add.
"""

import contextlib
import random
from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import replace

from common.cpu_offload import run_cpu_bound
from common.errors import Conflict, Invalid, NotFound, NotSupported
from common.ids import IdGenerator
from common.model import extension_labels, task_template
from common.model.network import INGRESS, ON_EVERY_NODE
from common.model.proxy_network import PROXY
from common.model.service import (
    ReplicatedJob,
    ReplicatedService,
    Service,
    ServiceMode,
    ServiceSpec,
    UpdateConfig,
)
from common.model.task import ContainerSpec, NetworkAttachmentConfig, RestartPolicy
from manager.api import restricted_images, validate
from manager.deployments import contents, dependent_restarts, history, service_order
from manager.orchestrator import secret_versions
from manager.queries import visibility
from manager.queries.lookup import NotFoundWithSuggestion, find_network
from manager.routes import proxy_service, validation
from manager.specs import defaults, extensions, revisions
from manager.specs.normalize import normalize_like_swarm
from manager.store.node_version_checks import check_manager_releases
from manager.store.store import Tx, View
from manager.volume_rules.sibling_services import label_sibling_services

HOST = "host"


def admit_spec(spec: ServiceSpec) -> ServiceSpec:
    """Return `spec` as Swarm reads it. Raises Invalid and NotSupported."""
    spec = normalize_like_swarm(spec)
    validate.service(spec)
    return spec


async def admit_service(spec: ServiceSpec) -> ServiceSpec:
    """Admit a single service. Long checks run in a thread."""
    return await run_cpu_bound(task_template.estimate_render_cost(spec), lambda: admit_spec(spec))


def admit_left_out(spec: ServiceSpec) -> ServiceSpec:
    """Admit a service that is not deployed this time. It may lack a variable, such as its tag."""
    try:
        return admit_spec(spec)
    except (Invalid, NotSupported):
        names = spec.labels.keys() & {extension_labels.STACK, extension_labels.DEPENDS_ON}
        return ServiceSpec(name=spec.name, labels={name: spec.labels[name] for name in names})


def admit_stack(
    view: View, specs: Iterable[ServiceSpec], left_out: Sequence[ServiceSpec] = ()
) -> tuple[ServiceSpec, ...]:
    """Admit services that arrive together, which shows those that share an image and a volume."""
    admitted = []
    for spec in specs:
        with prefix_service_errors(spec.name):
            admitted.append(_with_stored_order(view, admit_spec(spec)))
    return label_sibling_services([*admitted, *left_out])[: len(admitted)]


def _with_stored_order(view: View, spec: ServiceSpec) -> ServiceSpec:
    """Leave a default order open, because the image may turn out to have a volume.

    Where start-first is stored already, it stays, so that an unchanged file changes nothing.
    """
    filled = defaults.with_default_update_order(spec)
    update, back = spec.update_config or UpdateConfig(), spec.rollback_config or UpdateConfig()
    if filled is spec or update.order:
        return filled
    for deployed in view.find(Service, name=spec.name):
        is_stored = defaults.update_rules(deployed.spec.update_config).start_first
        if is_stored and not defaults.has_kept_volume(deployed):
            return filled
    # Docker's command would fill a missing config with stop-first.
    return replace(spec, update_config=update, rollback_config=back)


def admit_deployment(
    stack: Sequence[ServiceSpec], left_out: Sequence[ServiceSpec] = ()
) -> tuple[ServiceSpec, ...]:
    """Make jobs of those services of an admitted stack whose completion others await.

    Other entrances keep the mode: Docker's clients send it again, and it cannot change.
    """
    specs = service_order.convert_awaited_to_jobs([*stack, *left_out])[: len(stack)]
    return tuple(map(dependent_restarts.without_label_on_job, specs))


@contextlib.contextmanager
def prefix_service_errors(name: str) -> Iterator[None]:
    """Add the service's name to the text of errors within this context, except Conflict."""
    try:
        yield
    except (Invalid, NotFound, NotSupported) as error:
        raise type(error)(f"service {name}: {error}") from error


def _earlier_specs(view: View, spec: ServiceSpec, service_id: str) -> Iterator[ServiceSpec]:
    """Yield the present spec of a service, and those to which a rollback can go."""
    if (old := view.get(Service, service_id)) is not None:
        yield from filter(None, (old.spec, old.previous_spec))
        yield from (revisions.spec_at_revision(old, past.number) for past in old.revisions)
    for deployment in history.list_deployments(view, spec.labels.get(extension_labels.STACK, "")):
        services = contents.unpack(deployment).stack.services
        yield from (service for service in services if service.name == spec.name)


def resolve_spec(view: Tx, spec: ServiceSpec, service_id: str = "") -> ServiceSpec:
    """Return `spec` as it is stored: with the ids of its networks, secrets and configs.

    Fields for which Docker always shows a value get their defaults. The first route also creates
    the proxy and its network.
    """
    old = view.get(Service, service_id)
    validation.check_publish_label(spec, _earlier_specs(view, spec, service_id))
    validation.check_secrets_visible(view, spec, old)
    if extension_labels.NETWORK_OF in spec.labels:
        check_manager_releases(view, "sidecars")
    spec = secret_versions.with_current_versions(view, spec, service_id)
    spec = restricted_images.mark_restricted_image(view, spec, old)
    wanted = spec.task_template.networks or spec.networks
    validate.networks(wanted)
    networks = _resolve_networks(view, wanted, old)
    if defaults.endpoint_ports(spec) and any(attachment.target == HOST for attachment in networks):
        raise Invalid("a service on network host uses the node's ports directly: publish none")
    networks = proxy_service.sync_proxy_network(view, spec, networks, old)
    if extension_labels.ROUTE in spec.labels and proxy_service.find(view) is None:
        _put_proxy(view)
    default_order = "" if defaults.starts_first_by_default(spec) else "stop-first"
    endpoint, asked = spec.endpoint_spec, spec.task_template
    template = replace(
        asked,
        networks=networks,
        container_spec=_with_rights(spec),
        runtime=asked.runtime or "container",
        restart_policy=_full_restart_policy(asked.restart_policy),
    )
    return replace(
        spec,
        mode=_with_task_counts(spec.mode),
        task_template=template,
        networks=(),
        endpoint_spec=endpoint and replace(endpoint, mode=endpoint.mode or "vip"),
        update_config=_full_update_config(spec.update_config, default_order),
        rollback_config=_full_update_config(spec.rollback_config, default_order),
    )


def _put_proxy(tx: Tx) -> None:
    if tx.has(Service, name=PROXY):
        raise Conflict(f"routes need the name {PROXY}; remove that service first")
    # The id has to differ from that of an earlier proxy, which may still be stopping.
    ids = IdGenerator(random.Random(f"{PROXY} {tx.version}"))
    tx.put(Service(id=ids.new(), spec=resolve_spec(tx, proxy_service.SPEC)))


def _full_update_config(config: UpdateConfig | None, default_order: str) -> UpdateConfig | None:
    """Return the settings of an update with all fields that Docker's clients expect, or None.

    Clients read a missing parallelism as 0 (all tasks at once), and would send 0 with their next
    change.
    """
    if config is None:
        return None
    return replace(
        config,
        parallelism=defaults.update_rules(config).parallelism,
        failure_action=config.failure_action or "pause",
        order=config.order or default_order,
    )


def _full_restart_policy(policy: RestartPolicy | None) -> RestartPolicy | None:
    """Return the restart policy with all fields that Docker always shows, or None."""
    if policy is None:
        return None
    return replace(
        policy, condition=policy.condition or "any", max_attempts=policy.max_attempts or 0
    )


def _with_rights(spec: ServiceSpec) -> ContainerSpec | None:
    """Return the container spec, if any, with the devices and privileges from the service's labels.

    They are stored in the container spec, so that a change of them replaces the service's tasks.
    """
    container, found = spec.task_template.container_spec, extensions.parse_stored(spec)
    if container is None:
        return None
    return replace(
        container,
        devices=found.devices,
        privileged=found.privileged,
        network_of=found.network_of,
        api_socket=extension_labels.API in spec.labels,
        isolation=container.isolation or "default",
    )


def _with_task_counts(mode: ServiceMode) -> ServiceMode:
    if mode.name == "replicated" and (mode.replicated is None or mode.replicated.replicas is None):
        return ServiceMode(replicated=ReplicatedService(replicas=1))
    if (job := mode.replicated_job) is not None:
        at_once = 1 if job.max_concurrent is None else job.max_concurrent
        total = at_once if job.total_completions is None else job.total_completions
        return ServiceMode(
            replicated_job=ReplicatedJob(max_concurrent=at_once, total_completions=total)
        )
    return mode


def _resolve_networks(
    view: View, attachments: Iterable[NetworkAttachmentConfig], old: Service | None
) -> tuple[NetworkAttachmentConfig, ...]:
    kept = {attachment.target for attachment in old.spec.task_template.networks} if old else ()
    found: dict[str, NetworkAttachmentConfig] = {}
    for attachment in attachments:
        if attachment.target == INGRESS:
            continue  # published ports do not need the ingress network: they work on every node
        if attachment.target in ON_EVERY_NODE:
            found[attachment.target] = attachment
            continue
        try:
            network = find_network(view, attachment.target, kept)
        except NotFound as error:
            hint = (
                ""
                if isinstance(error, NotFoundWithSuggestion)
                else visibility.restricted_role_hint()
            )
            raise NotFound(f"{error}{hint}") from None
        if network.id in found:
            raise Invalid(f"network {network.spec.name} is given twice; name it once")
        found[network.id] = replace(attachment, target=network.id)
    if HOST in found and len(found) > 1:
        raise Invalid("network host cannot be combined with other networks")
    return tuple(found.values())
