"""Creates objects for tests. A test sets only the fields that it checks.

Other fields have defaults.
"""

from collections.abc import Iterable
from typing import Any

from common.model.base import Annotations, Version
from common.model.cluster import USUAL_RAFT, Cluster, ClusterSpec, RootCA
from common.model.mounts import Mount
from common.model.network import IPAM, IPAMConfig, Network, NetworkSpec
from common.model.network_attachment import ContainerAttachment
from common.model.node import (
    Availability,
    EngineDescription,
    EnginePlugin,
    Node,
    NodeCSIInfo,
    NodeDescription,
    NodeSpec,
    NodeState,
    NodeStatus,
    Role,
    Topology,
)
from common.model.service import (
    EndpointSpec,
    GlobalService,
    ReplicatedService,
    Service,
    ServiceMode,
    ServiceSpec,
    UpdateConfig,
)
from common.model.task import (
    ContainerSpec,
    NetworkAttachmentConfig,
    Placement,
    PlacementPreference,
    Platform,
    PortConfig,
    ResourceRequirements,
    Resources,
    RestartPolicy,
    SpreadOver,
    Task,
    TaskSpec,
    TaskState,
    TaskStatus,
)
from common.model.volume import (
    AccessMode,
    AccessScope,
    ClusterVolume,
    ClusterVolumeSpec,
    MountVolume,
    SharingMode,
    VolumeInfo,
)
from manager.store.new_fields import NEWEST

GIB = 1 << 30
CPU = 1_000_000_000


def task_spec(
    image: str = "web:1",
    *,
    cpus: float = 0,
    memory: int = 0,
    networks: Iterable[str] = (),
    constraints: Iterable[str] = (),
    preferences: Iterable[str] = (),
    max_replicas: int = 0,
    platforms: Iterable[Platform] = (),
    restart: RestartPolicy | None = None,
    **more: Any,
) -> TaskSpec:
    """Return a task spec.

    `cpus` and `memory` are reservations. `preferences` are labels over which tasks are spread.
    """
    reservations = Resources(nano_cpus=int(cpus * CPU), memory_bytes=memory)
    spread = [
        PlacementPreference(spread=SpreadOver(spread_descriptor=label)) for label in preferences
    ]
    placement = Placement(
        constraints=tuple(constraints),
        preferences=tuple(spread),
        max_replicas=max_replicas,
        platforms=tuple(platforms),
    )
    return TaskSpec(
        container_spec=more.pop("container_spec", ContainerSpec(image=image)),
        resources=ResourceRequirements(reservations=reservations) if cpus or memory else None,
        placement=None if placement == Placement() else placement,
        networks=tuple(NetworkAttachmentConfig(target=target) for target in networks),
        restart_policy=restart,
        **more,
    )


def service(
    name: str = "web",
    *,
    replicas: int = 1,
    global_: bool = False,
    id: str = "",
    ports: Iterable[PortConfig] = (),
    mode: str = "",
    update: UpdateConfig | None = None,
    rollback: UpdateConfig | None = None,
    labels: dict[str, str] | None = None,
    spec_version: int = 1,
    task: TaskSpec | None = None,
    **template: Any,
) -> Service:
    """Return a service.

    `template` is passed to `task_spec`; `mode` is the endpoint mode (vip or dnsrr).
    """
    ports = tuple(ports)
    return Service(
        id=id or f"service-{name}",
        spec=ServiceSpec(
            name=name,
            labels=labels or {},
            task_template=task or task_spec(**template),
            mode=ServiceMode(global_=GlobalService())
            if global_
            else ServiceMode(replicated=ReplicatedService(replicas=replicas)),
            update_config=update,
            rollback_config=rollback,
            endpoint_spec=EndpointSpec(mode=mode, ports=ports) if ports or mode else None,
        ),
        spec_version=Version(index=spec_version),
    )


def node(
    name: str = "node-1",
    *,
    id: str = "",
    state: NodeState = NodeState.READY,
    availability: Availability = Availability.ACTIVE,
    role: Role = Role.WORKER,
    cpus: float = 4,
    memory: int = 8 * GIB,
    labels: dict[str, str] | None = None,
    engine_labels: dict[str, str] | None = None,
    plugins: Iterable[tuple[str, str]] = (),
    os: str = "linux",
    arch: str = "x86_64",
    addr: str = "",
    index: int = 0,
    zone: str = "",
    volumes_max: int = 0,
) -> Node:
    """Return a node with host name `name`, ready and active by default.

    With a `zone`, it has the storage plugin "fake".
    """
    fake = NodeCSIInfo(
        plugin_name="fake",
        node_id=f"fake-{name}",
        max_volumes_per_node=volumes_max,
        accessible_topology=Topology(segments={"zone": zone}),
    )
    return Node(
        id=id or name,
        spec=NodeSpec(role=role, availability=availability, labels=labels or {}),
        description=NodeDescription(
            hostname=name,
            platform=Platform(architecture=arch, os=os),
            resources=Resources(nano_cpus=int(cpus * CPU), memory_bytes=memory),
            engine=EngineDescription(
                labels=engine_labels or {},
                plugins=tuple(EnginePlugin(type=type, name=name) for type, name in plugins),
            ),
            csi_info=(fake,) if zone else (),
        ),
        status=NodeStatus(state=state, addr=addr),
        role=role,
        index=index,
    )


def task(
    of: Service | None = None,
    *,
    slot: int = 1,
    id: str = "",
    node: Node | str = "",
    state: TaskState = TaskState.NEW,
    desired: TaskState = TaskState.RUNNING,
    spec: TaskSpec | None = None,
    **more: Any,
) -> Task:
    """Return a task of the service `of`, or of no service."""
    name = of.spec.name if of is not None else "alone"
    node_id = node.id if isinstance(node, Node) else node
    id = id or f"task-{name}-{slot}"
    return Task(
        id=id,
        name=f"{name}.{slot or node_id}.{id}",
        service_id=of.id if of is not None else "",
        slot=slot,
        node_id=node_id,
        spec=spec or (of.spec.task_template if of is not None else task_spec()),
        spec_version=more.pop("spec_version", of.spec_version if of is not None else None),
        service_annotations=Annotations(name=name),
        status=more.pop("status", TaskStatus(state=state)),
        desired_state=desired,
        **more,
    )


def network(
    name: str = "net",
    *,
    id: str = "",
    subnets: Iterable[str] = (),
    gateway: str = "",
    ip_range: str = "",
    ingress: bool = False,
    attachable: bool = False,
    ipv6: bool = False,
    options: dict[str, str] | None = None,
) -> Network:
    """Return an overlay network that the allocator has not processed yet."""
    wishes = tuple(
        IPAMConfig(subnet=subnet, gateway=gateway, ip_range=ip_range) for subnet in subnets
    )
    return Network(
        id=id or f"network-{name}",
        spec=NetworkSpec(
            name=name,
            driver="overlay",
            ingress=ingress,
            attachable=attachable,
            ipam=IPAM(config=wishes) if wishes else None,
            enable_ipv6=ipv6 or None,
            options=options,
        ),
    )


def attachment(
    number: int, network: str = "network-net", node: str = "node-1", **more: Any
) -> ContainerAttachment:
    """Return a node's request for a network address for its plain container `box<number>`."""
    return ContainerAttachment(
        id=f"{number:025}",
        node_id=node,
        boot_id=more.pop("boot_id", ""),
        network_id=network,
        container_id=f"{number:064x}",
        name=f"box{number}",
        **more,
    )


def volume(
    name: str = "data",
    scope: str = "single",
    sharing: str = "none",
    *,
    group: str = "",
    zone: str = "",
    made: bool = True,
    availability: Availability = Availability.ACTIVE,
    **more: Any,
) -> ClusterVolume:
    """Return a cluster volume of the plugin "fake" that can be used in `zone`."""
    places = (Topology(segments={"zone": zone}),) if zone else ()
    info = VolumeInfo(volume_id=f"fake-{name}", accessible_topology=places)
    return ClusterVolume(
        id=f"volume-{name}",
        name=name,
        driver="fake",
        spec=ClusterVolumeSpec(
            group=group,
            access_mode=AccessMode(
                scope=AccessScope(scope), sharing=SharingMode(sharing), mount_volume=MountVolume()
            ),
            availability=availability,
        ),
        info=info if made else None,
        **more,
    )


def with_volumes(*sources: str) -> ContainerSpec:
    """Return a container with cluster volumes at /1, /2 …; SOURCE:ro is read-only."""
    return ContainerSpec(
        image="web:1",
        mounts=tuple(
            Mount(
                type="cluster",
                source=source.removesuffix(":ro"),
                target=f"/{number}",
                read_only=source.endswith(":ro"),
            )
            for number, source in enumerate(sources, 1)
        ),
    )


def cluster(**settings: Any) -> Cluster:
    """Return the cluster object, with a CA that cannot sign anything."""
    return Cluster(
        id="cluster-1",
        spec=settings.pop("spec", ClusterSpec(name="default", raft=USUAL_RAFT)),
        root_ca=RootCA(
            certificate="CERT", key="KEY", join_token_worker="W", join_token_manager="M"
        ),
        default_addr_pool=settings.pop("default_addr_pool", ("10.0.0.0/8",)),
        release=settings.pop("release", NEWEST),
        **settings,
    )


def port(target: int = 80, published: int = 0, **more: Any) -> PortConfig:
    """Return a published port of a service.

    `more` are other fields, such as `publish_mode="host"`.
    """
    return PortConfig(target_port=target, published_port=published, **more)
