"""Refuses specs that every node would refuse, so that the user sees it before any task starts.

This module has no rules of its own. It gives a made-up task to the functions of a node, which the
manager's validators cannot import. What depends on the node or on the image is left to the node.
"""

import contextlib
from collections.abc import Callable, Sequence

import msgspec
from msgspec.structs import replace

from common.config import SERVICE_RIGHTS, DaemonConfig
from common.cpu_offload import run_cpu_bound
from common.errors import Invalid, NotFound, ShoalError
from common.model import task_template
from common.model.container import HostConfig, LogConfig
from common.model.image import ImageConfig
from common.model.node import NodeDescription
from common.model.service import Service, ServiceSpec
from common.model.task import ContainerSpec, LogDriver, Task, TaskState, TaskStatus

_ALL_CAPABILITIES = -1  # a mask
_STEPS_A_SPEC = 100  # what it costs to check one without templates, for `run_cpu_bound`


async def check_service_specs(
    specs: Sequence[ServiceSpec], config: DaemonConfig, find: Callable[[str], Service]
) -> None:
    """Raise Invalid or NotSupported if no node could run one of `specs`.

    `find` returns a stored service by its name. One that nodes refuse already can still be changed:
    its older tasks may run, and it must not block the rest of its stack.
    """
    # Imported on first use, here and below, to save memory.
    from manager.api.admission import admit_service

    async def refusals(some: Sequence[ServiceSpec]) -> list[ShoalError | None]:
        steps = len(some) * _STEPS_A_SPEC + task_template.estimate_render_cost(*some)
        return await run_cpu_bound(steps, lambda: [_refusal(one, config) for one in some])

    for spec, error in zip(specs, await refusals(specs), strict=True):
        if error is None:
            continue
        with contextlib.suppress(NotFound, Invalid):
            stored = find(spec.name).spec
            if stored.name == spec.name and any(await refusals([stored])):
                continue
        try:
            await admit_service(replace(spec, name=spec.name or "unnamed"))
        except ShoalError:
            return  # the manager will refuse the request, in the terms of services
        raise type(error)(f"service {spec.name}: {error}" if spec.name else str(error)) from error


def check_log_driver(wanted: LogDriver | None, config: DaemonConfig) -> None:
    """Raise Invalid or NotSupported if a node would refuse the log options.

    Options without a driver are not checked: they are for the default driver of each node.
    """
    if wanted is None or not wanted.name:
        return
    from worker.engine.logs import driver_options

    log = LogConfig(type=wanted.name, config=wanted.options)
    with contextlib.suppress(ShoalError):
        driver_options.parse_rotation(
            HostConfig(
                log_config=driver_options.with_defaults(
                    log, driver_options.default_log_config(config)
                )
            )
        )
        return
    # Other nodes may lack the settings of this one.
    driver_options.parse_rotation(HostConfig(log_config=log))


def _refusal(spec: ServiceSpec, config: DaemonConfig) -> ShoalError | None:
    try:
        check_log_driver(spec.task_template.log_driver, config)
        _check_task(_task(spec))
    except ShoalError as error:
        return error
    return None


def _task(spec: ServiceSpec) -> Task:
    """Return a task of `spec`, without the settings that each node completes in its own way."""
    from manager.specs import extensions
    from manager.specs.normalize import normalize_like_swarm

    def is_fixed(value: object) -> bool:
        return b"{{" not in msgspec.json.encode(value)

    asked = normalize_like_swarm(spec).task_template
    own = asked.container_spec or ContainerSpec()
    own = replace(
        own,
        hostname=own.hostname if is_fixed(own.hostname) else "",
        env=tuple(filter(is_fixed, own.env)),
        mounts=tuple(one for one in own.mounts if one.type != "cluster" and is_fixed(one)),
        devices=extensions.parse_stored(spec).devices,
    )
    networks = asked.networks or spec.networks
    return Task(
        id="trial",
        spec=replace(asked, container_spec=own, networks=networks, log_driver=None),
        status=TaskStatus(state=TaskState.NEW),
        desired_state=TaskState.RUNNING,
    )


def _check_task(task: Task) -> None:
    from worker.agent.container_config import container_create_args
    from worker.engine.config import container_settings, mount_points
    from worker.network.controller import endpoint_planner
    from worker.volumes.api_json import LOCAL
    from worker.volumes.validation import check_new_volume

    body = container_create_args(task, NodeDescription(service_rights=SERVICE_RIGHTS)).body
    host = container_settings.check_host_config(body.host_config, _ALL_CAPABILITIES)
    # The image may have a command.
    config, _ = container_settings.merge_image_defaults(
        replace(body, cmd=("program",)), ImageConfig()
    )
    endpoint_planner.check_dns_settings(
        host.dns or (), (host.dns_search or ()) + (host.dns_options or ())
    )
    for mount in mount_points.mount_requests(config, host):
        if mount.point.type == "volume":
            # With only a name, it may be an existing volume of any plugin.
            driver = mount.driver.removesuffix(":latest") or (LOCAL if mount.options else "")
            check_new_volume(mount.point.name or "anonymous", driver, dict(mount.options))
