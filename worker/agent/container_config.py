"""Translates a task into the configuration of its container. Does no I/O.

If the task needs something that this node cannot provide, an error says what is missing, and the
task is REJECTED.
"""

import re
from collections.abc import Iterable, Iterator, Mapping

import msgspec

from common.docker.privileges import security_options
from common.errors import Forbidden, Invalid, NotSupported
from common.health import health_rules
from common.model import proxy_network
from common.model.container import ContainerCreate, DeviceMapping, HostConfig, LogConfig
from common.model.extension_labels import STACK
from common.model.mounts import Mount, VolumeOptions
from common.model.node import NodeDescription
from common.model.task import (
    SECOND,
    ContainerSpec,
    HealthConfig,
    NetworkAttachment,
    ResourceRequirements,
    Resources,
    Task,
)
from common.model.task_template import (
    SERVICE,
    TemplateContext,
    build_template_context,
    expand,
    expand_mount_source,
    shared_render_budget,
)
from common.oom_scores import STATEFUL_SCORE, TASK_SCORE
from common.volumes.image_settings import ImageSettings
from common.volumes.service_kind import classify
from common.whole_numbers import is_whole_number
from worker.agent.task_secrets import secret_and_config_files
from worker.engine.config import namespaces
from worker.engine.config.device_requests import parse_device_mapping
from worker.engine.model.container import TmpfsFile
from worker.network.local.api_json import BRIDGE
from worker.network.model import ISOLATED, Attachment, HostPort
from worker.volumes.cluster_volumes import MountedVolume

_NONE: Mapping[str, MountedVolume] = {}
# A host in a command: http://HOST, USER@HOST, -h HOST, --host=HOST, or HOST:PORT
_HOST = re.compile(r"""(?://|@|\s-h\s?|\s--host[=\s])["']?([\w.-]+)|[\s"']([\w.-]+):\d""")
_NO_CHECK = HealthConfig(test=("NONE",))
_ID_MAX = 2**32 - 1  # of users and groups


class ContainerCreateArgs(msgspec.Struct, frozen=True, kw_only=True):
    """The arguments with which the engine creates a task's container."""

    name: str
    body: ContainerCreate
    attachments: tuple[Attachment, ...] | None  # None: use the network mode in `body`
    host_ports: tuple[HostPort, ...]
    files: tuple[TmpfsFile, ...] = ()


def container_spec(task: Task) -> ContainerSpec:
    """Return the container's spec. Raises NotSupported if the task is not a container."""
    spec = task.spec.container_spec
    if spec is None or task.spec.plugin_spec or task.spec.network_attachment_spec:
        raise NotSupported("only container tasks can run here; give a ContainerSpec")
    return spec


def stop_grace_s(task: Task, default_s: float) -> float:
    """Return how long the task may take to end after its stop signal, in seconds."""
    spec = task.spec.container_spec
    if spec is None or spec.stop_grace_period is None:
        return default_s
    return spec.stop_grace_period / SECOND


@shared_render_budget(SERVICE)
def container_create_args(
    task: Task,
    node: NodeDescription,
    volumes: Mapping[str, MountedVolume] = _NONE,
    image_env: Iterable[str] = (),
    *,
    exposes_ports: bool = False,
    owner_id: str = "",
) -> ContainerCreateArgs:
    """Return the configuration for the container of `task` on this node.

    `volumes` are the task's cluster volumes, by their paths in the container. `exposes_ports` is
    about its image. `owner_id` is the container whose network a sidecar gets.

    Raises Invalid, NotSupported or Forbidden if the task cannot run on this node.
    """
    spec = container_spec(task)
    _refuse_unsupported(spec, node)
    names = build_template_context(task, node)
    on_host = any(attachment.target == "host" for attachment in task.spec.networks)
    mode = "host" if on_host else "default"
    if spec.network_of:
        mode = namespaces.CONTAINER + owner_id  # the engine refuses it without an id
    host = _host(task, spec, names, mode, volumes)
    body = ContainerCreate(
        hostname=expand(spec.hostname, names),
        user=spec.user,
        env=tuple(expand(line, names) for line in spec.env),
        cmd=spec.args or None,
        entrypoint=spec.command or None,
        image=spec.image,
        tty=spec.tty,
        open_stdin=spec.open_stdin,
        working_dir=spec.dir,
        labels=_labels(task, spec) | _health_labels(task, image_env, exposes_ports=exposes_ports),
        healthcheck=_NO_CHECK if health_rules.skips_image_check(task) else spec.healthcheck,
        stop_signal=spec.stop_signal or None,
        stop_timeout=_whole_seconds(spec.stop_grace_period),
        host_config=msgspec.structs.replace(host, oom_score_adj=oom_score(task, image_env)),
    )
    return ContainerCreateArgs(
        name=task.name or task.id,
        body=body,
        attachments=None if on_host or spec.network_of else _attachments(task),
        host_ports=() if on_host else _host_ports(task),
        files=tuple(
            TmpfsFile(path, _owner(path, target.uid), _owner(path, target.gid), target.mode)
            for _, target, path in secret_and_config_files(task)
        ),
    )


def _owner(path: str, text: str) -> int:
    if text and not (is_whole_number(text) and int(text) <= _ID_MAX):
        raise Invalid(f"file {path}: uid or gid {text[:40]!r} is not a number up to {_ID_MAX}")
    return int(text or 0)


def _refuse_unsupported(spec: ContainerSpec, node: NodeDescription) -> None:
    if missing := sorted(spec.required_privileges - set(node.service_rights)):
        raise Forbidden(
            f"services may not use {missing[0]} on node {node.hostname}: add it to service_rights "
            "in the node's settings to allow it"
        )
    if spec.isolation not in ("", "default"):
        raise NotSupported(f"ContainerSpec.Isolation = {spec.isolation!r}: use default")


def _labels(task: Task, spec: ContainerSpec) -> dict[str, str]:
    """Return the labels in the service's spec, and labels such as com.docker.swarm.task.id.

    A label in the spec cannot replace one of the others.
    """
    return spec.labels | {
        "com.docker.swarm.node.id": task.node_id,
        "com.docker.swarm.service.id": task.service_id,
        "com.docker.swarm.service.name": task.service_annotations.name,
        "com.docker.swarm.task": "",
        "com.docker.swarm.task.id": task.id,
        "com.docker.swarm.task.name": task.name,
    }


def _health_labels(task: Task, image_env: Iterable[str], *, exposes_ports: bool) -> dict[str, str]:
    may_set_up = health_rules.may_set_up_data(container_spec(task), exposes_ports=exposes_ports)
    if health_rules.is_checked_late(task, has_state=may_set_up or _has_state(task, image_env)):
        return {health_rules.LATE_CHECK_LABEL: ""}
    return {}


def _has_state(task: Task, image_env: Iterable[str]) -> bool:
    image = ImageSettings(env=tuple(image_env))
    return classify(task.service_annotations.labels, container_spec(task), image).is_stateful


def _host(
    task: Task,
    spec: ContainerSpec,
    names: TemplateContext,
    network_mode: str,
    volumes: Mapping[str, MountedVolume],
) -> HostConfig:
    resources = task.spec.resources or ResourceRequirements()
    limits, reserved = resources.limits or Resources(), resources.reservations or Resources()
    dns = spec.dns_config
    return HostConfig(
        network_mode=network_mode,
        mounts=tuple(_mount(m, names, volumes) for m in spec.mounts if not _is_block(m, volumes))
        or None,
        dns=(dns.nameservers or None) if dns else None,
        dns_search=(dns.search or None) if dns else None,
        dns_options=(dns.options or None) if dns else None,
        extra_hosts=_extra_hosts((*spec.hosts, *_checked_hosts(task, spec))),
        group_add=spec.groups or None,
        readonly_rootfs=spec.read_only,
        cap_add=spec.capability_add or None,
        cap_drop=spec.capability_drop or None,
        privileged=spec.privileged,
        devices=(*map(parse_device_mapping, spec.devices), *_blocks(spec.mounts, names, volumes))
        or None,
        security_opt=security_options(spec.privileges or {}) or None,
        init=spec.init,
        sysctls=spec.sysctls or None,
        ulimits=spec.ulimits or None,
        log_config=_log_config(task),
        memory=limits.memory_bytes,
        memory_swap=_memory_and_swap(resources),
        memory_swappiness=resources.memory_swappiness,
        # A service may reserve more than its limit, but the engine refuses that for a container.
        memory_reservation=min(reserved.memory_bytes, limits.memory_bytes or reserved.memory_bytes),
        nano_cpus=limits.nano_cpus,
        pids_limit=limits.pids or None,
    )


def oom_score(task: Task, image_env: Iterable[str]) -> int:
    """Return the task's `oom_score_adj`. Above 0, the memory guard may limit it."""
    spec = container_spec(task)
    if spec.oom_score_adj:
        return spec.oom_score_adj
    has_state = _has_state(task, image_env)
    return STATEFUL_SCORE if has_state or proxy_network.is_proxy_task(task) else TASK_SCORE


def _memory_and_swap(resources: ResourceRequirements) -> int:
    """Return the limit in bytes for memory plus swap. 0: the engine's default; -1: no limit."""
    swap, limits = resources.swap_bytes, resources.limits
    return 0 if swap is None or limits is None else -1 if swap < 0 else limits.memory_bytes + swap


def _is_block(mount: Mount, volumes: Mapping[str, MountedVolume]) -> bool:
    found = volumes.get(mount.target)
    return found is not None and found.is_block


def _blocks(
    mounts: Iterable[Mount], names: TemplateContext, volumes: Mapping[str, MountedVolume]
) -> Iterator[DeviceMapping]:
    """Yield the task's cluster volumes that are block devices, as devices of the container."""
    for mount in mounts:
        if _is_block(mount, volumes):
            yield DeviceMapping(
                path_on_host=volumes[mount.target].path,
                path_in_container=expand(mount.target, names),
                cgroup_permissions="r" if mount.read_only else "rw",
            )


def _mount(mount: Mount, names: TemplateContext, volumes: Mapping[str, MountedVolume]) -> Mount:
    target = expand(mount.target, names)
    if mount.target in volumes:
        source, only = volumes[mount.target].path, mount.read_only
        return Mount(type="bind", source=source, target=target, read_only=only)
    replace, options = msgspec.structs.replace, mount.volume_options
    if options is not None and (driver := options.driver_config) is not None:
        filled = {key: expand(value, names) for key, value in driver.options.items()}
        options = replace(options, driver_config=replace(driver, options=filled))
    stack = names.labels["Service"].get(STACK)
    if stack and mount.type == "volume" and mount.source:
        # Access rights tell a volume's stack by this label. Only a new volume gets it.
        options = options or VolumeOptions()
        options = replace(options, labels={STACK: stack} | options.labels)
    return replace(
        mount,
        source=expand_mount_source(mount.source, names),
        target=target,
        volume_options=options,
    )


def _checked_hosts(task: Task, spec: ContainerSpec) -> Iterator[str]:
    """Yield lines of /etc/hosts for the names by which the health check calls its own service.

    At the virtual IP, other tasks would answer, and make a broken one look healthy.
    """
    command = " ".join(spec.healthcheck.test or ()) if spec.healthcheck else ""
    if not (called := {(one or other).lower() for one, other in _HOST.findall(command)}):
        return
    called -= {name.lower() for line in spec.hosts for name in line.split()[1:]}
    aliases = {attachment.target: attachment.aliases for attachment in task.spec.networks}
    for network in task.networks_attachments:
        for name in (task.service_annotations.name, *aliases.get(network.network_id, ())):
            if name.lower() in called and network.addresses:
                called.remove(name.lower())
                yield f"{network.addresses[0].partition('/')[0]} {name}"


def _extra_hosts(lines: tuple[str, ...]) -> tuple[str, ...] | None:
    """Convert lines like those of /etc/hosts into the form "name:address" for the engine."""
    found = []
    for line in lines:
        address, *hosts = line.split() or [""]
        if not hosts:
            raise Invalid(f"ContainerSpec.Hosts: {line!r} must be an address and a name")
        found += [f"{host}:{address}" for host in hosts]
    return tuple(found) or None


def _log_config(task: Task) -> LogConfig:
    driver = task.spec.log_driver
    return LogConfig() if driver is None else LogConfig(type=driver.name, config=driver.options)


def _attachments(task: Task) -> tuple[Attachment, ...]:
    found = [
        Attachment(
            network_id=attachment.network_id,
            network_name=attachment.network_name,
            address="".join(attachment.addresses[:1]),
            address6="".join(attachment.addresses[1:2]),
            mac=attachment.mac,
            aliases=_aliases(task, attachment),
            options=attachment.options,
        )
        for attachment in task.networks_attachments
    ]
    asked = any(requested.target == BRIDGE for requested in task.spec.networks)
    # A route does not take the bridge from a service that has no other network.
    is_alone = not asked and all(item.network_id == proxy_network.NETWORK_ID for item in found)
    is_alone &= not proxy_network.is_proxy_task(task)
    # The network bridge needs the role admin, so a stack gets only the way out by naming none.
    is_isolated = is_alone and bool(task.stack)
    is_isolated |= not asked and _is_entered_by_its_node(task)
    if asked or is_isolated or (found and is_alone):
        # Connect the container to the node's bridge, too. Its priority makes the bridge the default
        # route, because answers to clients of published ports must go back through the node.
        options = {ISOLATED: "true"} if is_isolated else {}
        found.append(
            Attachment(network_id=BRIDGE, network_name=BRIDGE, priority=1, options=options)
        )
    return tuple(found)


def _is_entered_by_its_node(task: Task) -> bool:
    """Whether the task has ports in the publish mode "ingress", and a network of its node.

    With only overlay networks, the container is connected to the node's bridge anyway.
    """
    published = any(port.publish_mode == "ingress" for port in task.ports)
    own = (
        item for item in task.networks_attachments if item.network_id != proxy_network.NETWORK_ID
    )
    return published and not all(item.addresses for item in own)


def _aliases(task: Task, attachment: NetworkAttachment) -> tuple[str, ...]:
    """Return the task's DNS names on a network.

    If each node creates the network for itself, they include the name of the service, because there
    is no virtual IP with that name.
    """
    if attachment.addresses:
        return attachment.aliases
    return (task.service_annotations.name, *attachment.aliases)


def _host_ports(task: Task) -> tuple[HostPort, ...]:
    return tuple(
        HostPort(
            protocol=port.protocol,
            published=port.published_port,
            target=port.target_port,
            host_ip=port.host_ip,
        )
        for port in task.ports
        if port.publish_mode == "host"
    )


def _whole_seconds(nanoseconds: int | None) -> int | None:
    """Convert nanoseconds to seconds, rounded up: half a second must not become 0."""
    return None if nanoseconds is None else -(-nanoseconds // SECOND)
