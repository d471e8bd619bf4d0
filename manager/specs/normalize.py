"""Corrects values in service specs in the same way as Swarm, before they are checked.

Swarm accepts some unknown values, and ignores them or reads them as other values. This module
replaces them by the values that Swarm would use.
"""

from msgspec.structs import replace

from common import generic_resources
from common.model.service import EndpointSpec, ServiceSpec
from common.model.task import HealthConfig, PortConfig, ResourceRequirements, Resources, TaskSpec

_TESTS = ("NONE", "CMD", "CMD-SHELL")


def normalize_like_swarm(spec: ServiceSpec) -> ServiceSpec:
    """Return `spec` with the values that Swarm would use."""
    endpoint = spec.endpoint_spec
    return replace(
        spec,
        task_template=_task(spec.task_template),
        endpoint_spec=endpoint and _endpoint(endpoint),
    )


def _endpoint(spec: EndpointSpec) -> EndpointSpec:
    return replace(spec, ports=tuple(_port(port) for port in spec.ports))


def _port(port: PortConfig) -> PortConfig:
    """Return `port` with its protocol in lower case, and mode ingress if its mode is unknown."""
    mode = "host" if port.publish_mode.lower() == "host" else "ingress"
    return replace(port, protocol=port.protocol.lower(), publish_mode=mode)


def _task(spec: TaskSpec) -> TaskSpec:
    container, resources = spec.container_spec, spec.resources
    if container is not None and container.healthcheck is not None:
        container = replace(container, healthcheck=_health(container.healthcheck))
    return replace(spec, container_spec=container, resources=resources and _resources(resources))


def _health(check: HealthConfig) -> HealthConfig:
    """Return `check`, but switched off if its test has an unknown type.

    The test stays in the result, so that the user can be warned about it.
    """
    if not check.test or check.test[0] in _TESTS:
        return check
    return replace(check, test=("NONE", *check.test))


def _resources(spec: ResourceRequirements) -> ResourceRequirements:
    limits, reserved = spec.limits, spec.reservations
    if limits is not None and limits.pids == -1:  # -1 means the same as 0: no limit
        limits = replace(limits, pids=0)
    return replace(spec, limits=limits, reservations=reserved and _reserved(reserved))


def _reserved(amount: Resources) -> Resources:
    """Return `amount` without the generic resources of which 0 are reserved."""
    wanted = tuple(each for each in amount.generic_resources if generic_resources.is_nonzero(each))
    return replace(amount, generic_resources=wanted)
