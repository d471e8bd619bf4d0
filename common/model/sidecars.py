"""Says which services can share a network namespace. Does no I/O.

A sidecar has the label `shoal.network_of`. It runs in the network namespace of a task of that
service, its owner, which is in the same stack.
"""

from common.model.extension_labels import AUTOSCALE, DEPENDS_ON, NETWORK_OF, ROUTE
from common.model.service import ServiceSpec
from common.model.task import ContainerSpec, DNSConfig, Task, TaskSpec


def owner_key(spec: TaskSpec) -> str:
    """Return the name of the owner without that of its stack, or "" if this is no sidecar."""
    return spec.container_spec.network_of if spec.container_spec is not None else ""


def awaits_health(task: Task) -> bool:
    """Whether the sidecar `task` starts only after its owner has passed its health check."""
    entries = task.service_annotations.labels.get(DEPENDS_ON, "").lower().split(",")
    short = (entry.strip().removeprefix(f"{task.stack.lower()}_") for entry in entries)
    return f"{owner_key(task.spec).lower()}:healthy" in short


def sidecar_obstacle(spec: ServiceSpec, owner: str) -> str:
    """Return why `spec` cannot be that of a sidecar, with the remedy, or ""."""
    if spec.mode.replicated_job is None and not _has_one_replica(spec):
        return "a sidecar cannot be global or have several replicas; give it one replica"
    container = spec.task_template.container_spec or ContainerSpec()
    settings = {
        "networks": spec.task_template.networks or spec.networks,
        "ports": spec.endpoint_spec and spec.endpoint_spec.ports,
        ROUTE: ROUTE in spec.labels,
        "hostname": container.hostname,
        "dns": container.dns_config not in (None, DNSConfig()),
        "extra_hosts": container.hosts,
        "sysctls net.*": any(name.startswith("net.") for name in container.sysctls),
    }
    if given := [name for name, value in settings.items() if value]:
        return f"a sidecar has no network of its own; move its {', '.join(given)} to {owner}"
    return ""


def owner_obstacle(spec: ServiceSpec) -> str:
    """Return why a service with `spec` cannot have sidecars, with the remedy, or ""."""
    if not _has_one_replica(spec):
        return f"{spec.name} cannot be global, a job, or have several replicas; give it one replica"
    if NETWORK_OF in spec.labels:
        return f"{spec.name} is a sidecar itself; name {spec.labels[NETWORK_OF]} instead"
    if is_on_host(spec.task_template):
        return f"{spec.name} is on network host; give both network_mode: host"
    return ""


def is_on_host(spec: TaskSpec) -> bool:
    return any(network.target == "host" for network in spec.networks)


def _has_one_replica(spec: ServiceSpec) -> bool:
    """A service that is scaled to 0 counts, too."""
    replicas = spec.mode.replicated.replicas if spec.mode.replicated else None
    return spec.mode.name == "replicated" and (replicas or 1) == 1 and AUTOSCALE not in spec.labels
