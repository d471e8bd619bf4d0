"""Reads the state of both clusters. Changes nothing."""

from collections.abc import Mapping
from dataclasses import replace
from ipaddress import ip_network

from cli.client.client import Client
from cli.client.errors import CliError
from cli.migrate import specs
from cli.migrate.compose_projects import ComposeProjects
from cli.migrate.state import (
    HELPER,
    ClusterInventory,
    DockerService,
    Json,
    MigrationState,
    Node,
    ShoalService,
    StackObject,
    Task,
    read_original_placement,
    spec_labels,
)
from common.model.extension_labels import STACK

_VNI = "com.docker.network.driver.overlay.vxlanid_list"  # each cluster chooses its own
_NETWORK_FIELDS = ("Name", "Driver", "Internal", "Attachable", "EnableIPv6", "Labels", "IPAM")


class StateReader:
    """Reads Docker's swarm if this machine manages one, and this machine's compose projects."""

    def __init__(self, docker: Client, shoal: Client) -> None:
        self._docker = docker
        self._shoal = shoal
        swarm = docker.get("/info")["Swarm"]
        self.is_manager = bool(swarm.get("ControlAvailable"))
        self._is_in_swarm = swarm.get("LocalNodeState") != "inactive"
        node = shoal.get("/info")["Swarm"]
        if not node.get("ControlAvailable"):
            raise CliError(
                "Shoal is not a manager here: run this on a node that `shoal node ls` shows as "
                "one, or create a cluster: shoal swarm init"
            )
        self._here: str = shoal.get(f"/nodes/{node['NodeID']}")["Description"]["Hostname"]
        self._projects = ComposeProjects(docker, shoal, self._here)
        self._network_names: dict[str, str] = {}  # of both clusters, by id

    def read_state(self) -> MigrationState:
        """Return the present state. Raises CliError."""
        # Services are read before their tasks: a stopped service has no tasks that are left out.
        services = self._shoal.get("/services")
        homes = self._shoal.get("/shoal/volume-homes")
        new_parts = self._parts(self._shoal)
        world = MigrationState(
            shoal=_cluster(self._shoal, services),
            new={
                each["Spec"]["Name"]: self._new(each)
                for each in services
                if HELPER not in spec_labels(each["Spec"])
            },
            new_parts=new_parts,
            homes={(home["Service"], home["Volume"]): home["Node"] for home in homes},
            docker=ClusterInventory({self._here: Node("", True, {})}, ()),
            old={},
            is_on_worker=self._is_in_swarm and not self.is_manager,
        )
        return self._projects.add_to_state(self._with_swarm(world) if self.is_manager else world)

    def _with_swarm(self, world: MigrationState) -> MigrationState:
        services = self._docker.get("/services")
        parts = self._parts(self._docker)
        cluster = _cluster(self._docker, services)
        nodes = {node.id: name for name, node in cluster.nodes.items()}
        old = {}
        for service in services:
            given = service["Spec"]
            if HELPER not in spec_labels(given):
                names = nodes | self._names(self._docker, given)
                ports = (service.get("Endpoint") or {}).get("Ports") or []
                old[given["Name"]] = DockerService(
                    name=given["Name"],
                    stack=spec_labels(given).get(STACK) or given["Name"],
                    spec=specs.convert_for_shoal(specs.spec_before_stop(given), names, ports),
                    record=read_original_placement(given)
                    if specs.is_marked_stopped(given)
                    else None,
                    is_stopped=specs.is_marked_stopped(given)
                    and specs.NOWHERE in specs.constraints(given),
                    service=service,
                )
        taken = [net for part in world.new_parts.values() for net in _subnets(part.spec)]
        parts = {key: _with_free_subnets(part, taken) for key, part in parts.items()}
        return replace(world, docker=cluster, old=old, old_parts=parts)

    def _new(self, service: Json) -> ShoalService:
        spec = service["Spec"]
        names = self._names(self._shoal, spec)
        for network in specs.networks(spec):
            network["Target"] = names[network["Target"]]
        return ShoalService(service["ID"], service["Version"]["Index"], spec)

    def _names(self, client: Client, spec: Json) -> dict[str, str]:
        """Return the names of a service's networks by id. No list has those of host and bridge."""
        ids = [network["Target"] for network in specs.networks(spec)]
        for id in ids:
            if id not in self._network_names:
                self._network_names[id] = client.get(f"/networks/{id}")["Name"]
        return {id: self._network_names[id] for id in ids}

    def _parts(self, client: Client) -> dict[tuple[str, str], StackObject]:
        found = [
            StackObject(kind, each["Spec"]["Name"], each["Spec"], each["ID"])
            for kind in ("config", "secret")
            for each in client.get(f"/{kind}s")
        ]
        for network in client.get("/networks"):
            self._network_names[network["Id"]] = network["Name"]
            is_builtin = network.get("Ingress") or network["Name"] in ("host", "bridge")
            if network["Scope"] == "swarm" and not is_builtin:
                found.append(
                    StackObject("network", network["Name"], _network(network), network["Id"])
                )
        return {(part.kind, part.name): part for part in found}


def _network(shown: Json) -> Json:
    """Return the request that creates the network `shown`."""
    options = {name: text for name, text in (shown.get("Options") or {}).items() if name != _VNI}
    spec = {name: shown[name] for name in _NETWORK_FIELDS if shown.get(name)}
    if (shown.get("ConfigFrom") or {}).get("Network"):
        return {**spec, "IPAM": None, "ConfigFrom": shown["ConfigFrom"], "Scope": "swarm"}
    return spec | {"Options": options, "Scope": "swarm"}


def _subnets(spec: Json) -> list[str]:
    return [
        one["Subnet"] for one in (spec.get("IPAM") or {}).get("Config") or () if "Subnet" in one
    ]


def _with_free_subnets(part: StackObject, taken: list[str]) -> StackObject:
    """Let Shoal choose the subnets of a network if another network has them there."""
    pairs = (
        (ip_network(a, False), ip_network(b, False)) for a in _subnets(part.spec) for b in taken
    )
    if any(a.version == b.version and a.overlaps(b) for a, b in pairs):
        return replace(part, spec=part.spec | {"IPAM": None})
    return part


def _cluster(client: Client, services: list[Json]) -> ClusterInventory:
    tasks = sorted(client.get("/tasks"), key=lambda task: task["CreatedAt"])
    nodes: dict[str, Node] = {}
    names: dict[str, str] = {}
    ready = set()
    for node in client.get("/nodes"):
        name = names[node["ID"]] = (node.get("Description") or {}).get("Hostname") or node["ID"]
        is_ready = node["Status"]["State"] == "ready"
        if is_ready and name in nodes and nodes[name].is_ready:
            raise CliError(f"two nodes at {client.host} are named {name}: rename one of them")
        if is_ready:
            ready.add(node["ID"])
        if is_ready or name not in nodes:  # a node that has joined again leaves an old entry
            availability = node["Spec"].get("Availability", "active")
            nodes[name] = Node(node["ID"], is_ready, spec_labels(node["Spec"]), availability)
    owners = {service["ID"]: service["Spec"]["Name"] for service in services}
    return ClusterInventory(nodes, tuple(_task(task, owners, names, ready) for task in tasks))


def _task(task: Json, owners: Mapping[str, str], nodes: Mapping[str, str], ready: set[str]) -> Task:
    node = task.get("NodeID") or ""
    mounts = (task["Spec"].get("ContainerSpec") or {}).get("Mounts") or ()
    return Task(
        service=owners.get(task.get("ServiceID", ""), ""),
        slot=task.get("Slot") or 0,
        node=nodes.get(node, node),
        state=task["Status"]["State"],
        is_wanted=task["DesiredState"] in ("ready", "running"),
        is_reachable=node in ready,
        error=task["Status"].get("Err") or "",
        files=specs.writable_mount_sources(mounts),
        container=(task["Status"].get("ContainerStatus") or {}).get("ContainerID") or "",
    )
