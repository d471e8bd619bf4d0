"""Decides which nodes can run a task, and explains why the others cannot.

Each filter belongs to one task, and checks one requirement for a node. In the explanation, each
node counts only for the first filter that refuses it, so the numbers add up to the number of nodes.
"""

import enum
from collections import Counter
from collections.abc import Callable, Iterable, Sequence

import msgspec

from common.errors import Invalid
from common.model import proxy_network
from common.model.node import Node
from common.model.task import Platform, Task
from common.reason_codes import Cause, Reason
from manager.queries.cluster_volumes import cluster_mounts
from manager.scheduler.affinity import AffinityRule, node_zone
from manager.scheduler.insufficient_resources import describe_shortfall, exceeds_capacity
from manager.scheduler.nodeinfo import NodeInfo
from manager.scheduler.nodeset import NodeSet, can_run_proxy, is_ready
from manager.scheduler.task_resources import TaskResources
from manager.specs import constraint

LISTED_MAX = 3  # maximum number of constraints in an explanation

Check = Callable[[NodeInfo, Node], bool]


class FilterKind(enum.Enum):
    """What a filter checks. `manager/diagnosis/placement_advice.py` has a remedy for each."""

    READY = enum.auto()
    RESOURCES = enum.auto()
    PLUGINS = enum.auto()
    RIGHTS = enum.auto()
    NETWORK_CONFIGS = enum.auto()
    CONSTRAINTS = enum.auto()
    PLATFORM = enum.auto()
    ENCRYPTION = enum.auto()
    HOST_PORTS = enum.auto()
    MAX_REPLICAS = enum.auto()
    VOLUMES = enum.auto()
    AFFINITY = enum.auto()


class NodeFilter(msgspec.Struct, frozen=True):
    """A requirement that a node must meet to run a task.

    In `text`, the last {} stands for a number of nodes, such as "3 nodes". `detail` returns more
    information about the refused nodes. `reason` returns the code for one of them: an update stops
    a working task only for NO_ROOM.
    """

    need: FilterKind
    check: Check
    text: str
    detail: Callable[[Sequence[NodeInfo]], str] | None = None
    rule: AffinityRule | None = None  # for FilterKind.AFFINITY
    reason: Callable[[NodeInfo], Reason] = lambda _: Reason.NODES_UNFIT

    def explain(self, refused: Sequence[NodeInfo]) -> str:
        """Return why the nodes in `refused` did not pass. There must be at least one."""
        before, _, after = self.text.rpartition("{}")  # a name in the text may also contain {}
        text = f"{before}{'1 node' if len(refused) == 1 else f'{len(refused)} nodes'}{after}"
        more = self.detail(refused) if self.detail is not None else ""
        return f"{text}: {more}" if more else text


def filters_for_task(
    task: Task, need: TaskResources, nodes: NodeSet, rules: Iterable[AffinityRule] = ()
) -> list[NodeFilter]:
    """Return the filters that apply to `task`, in the order in which they are checked.

    The placement `rules` are checked last.
    """
    is_open = can_run_proxy if proxy_network.is_proxy_task(task) else is_ready
    made = (
        NodeFilter(
            FilterKind.READY, lambda info, node: is_open(node), "{} not available for new tasks"
        ),
        # First what stopping another task cannot change, so that an update does not try that.
        _plugins(task),
        _rights(task),
        _network_configs(task),
        _platforms(task),
        _encryption(task),
        _constraints(task),
        _resources(need),
        _host_ports(need, nodes),
        _max_replicas(task),
        _volumes(task, nodes),
        *(_affinity(task, rule, nodes) for rule in rules),
    )
    return [each for each in made if each is not None]


def passes_filters(filters: Sequence[NodeFilter], info: NodeInfo) -> bool:
    """Whether the node passes all `filters`."""
    node = info.node
    if node is None:
        return False
    for each in filters:  # noqa: SIM110 - a generator costs more than the checks
        if not each.check(info, node):
            return False
    return True


def explain_no_suitable_node(filters: Sequence[NodeFilter], infos: Iterable[NodeInfo]) -> Cause:
    """Return why no node is suitable, with the most frequent reason first."""
    refused: list[list[NodeInfo]] = [[] for _ in filters]
    for info in infos:
        node = info.node
        if node is None:
            continue
        for place, each in enumerate(filters):
            if not each.check(info, node):
                refused[place].append(info)
                break
    order = sorted(range(len(filters)), key=lambda place: -len(refused[place]))
    reasons = [filters[place].explain(refused[place]) for place in order if refused[place]]
    text = f"no suitable node ({'; '.join(reasons)})" if reasons else "no suitable node"
    codes = {one.reason(info) for one, some in zip(filters, refused, strict=True) for info in some}
    if not codes or Reason.NO_ROOM in codes:
        return Cause(Reason.NO_ROOM, text)
    return Cause(Reason.NO_NEIGHBOR if Reason.NO_NEIGHBOR in codes else Reason.NODES_UNFIT, text)


def _resources(need: TaskResources) -> NodeFilter | None:
    wanted = need.amount
    if not (wanted.nano_cpus or wanted.memory_bytes or wanted.generic):
        return None
    return NodeFilter(
        FilterKind.RESOURCES,
        lambda info, node: info.has_capacity(wanted),
        "insufficient resources on {}",
        lambda refused: describe_shortfall(wanted, refused),
        reason=lambda at: (
            Reason.NODES_UNFIT if exceeds_capacity(wanted, at.capacity) else Reason.NO_ROOM
        ),
    )


def _constraints(task: Task) -> NodeFilter | None:
    placement = task.spec.placement
    if placement is None or not placement.constraints:
        return None
    text = "scheduling constraints not satisfied on {}"
    try:
        parsed = constraint.parse_all(placement.constraints)
    except Invalid:
        # An invalid constraint matches no node.
        return NodeFilter(FilterKind.CONSTRAINTS, lambda info, node: False, text)
    asked = dict(zip(placement.constraints, parsed, strict=True))

    def unmet(refused: Sequence[NodeInfo]) -> str:
        """Return at most LISTED_MAX constraints that the refused nodes do not meet.

        The most frequent one comes first. For each node, only its first unmet constraint counts.
        """
        found = Counter(
            next(text for text, one in asked.items() if not constraint.matches((one,), info.node))
            for info in refused
            if info.node is not None
        )
        names = [text for text, _ in found.most_common(LISTED_MAX)]
        return ", ".join(names) + (", …" if len(found) > len(names) else "")

    return NodeFilter(
        FilterKind.CONSTRAINTS, lambda info, node: constraint.matches(parsed, node), text, unmet
    )


def _encryption(task: Task) -> NodeFilter | None:
    # Most tasks have no networks. For them, `not attachments` saves the time for a generator.
    attachments = task.networks_attachments
    if not attachments or not any(attachment.encrypted for attachment in attachments):
        return None
    text = "no WireGuard in the kernel, for encrypted networks, on {}"
    return NodeFilter(
        FilterKind.ENCRYPTION, lambda info, node: bool(node.description.tunnel_key), text
    )


def _max_replicas(task: Task) -> NodeFilter | None:
    most = task.spec.placement.max_replicas if task.spec.placement is not None else 0
    if most <= 0:
        return None
    service_id = task.service_id
    return NodeFilter(
        FilterKind.MAX_REPLICAS,
        lambda info, node: info.active_of.get(service_id, 0) + info.replaced < most,
        "max replicas per node limit exceeded on {}",
        reason=lambda _: Reason.NO_ROOM,
    )


def _volumes(task: Task, nodes: NodeSet) -> NodeFilter | None:
    """Return the filter for the task's cluster volumes, or None if the task has none.

    The volumes must be usable on the node.
    """
    if not cluster_mounts(task.spec):
        return None
    book = nodes.volumes
    unusable, some = book.unusable_reason(task), book.may_attach(task)
    names = ", ".join(mount.source for mount in cluster_mounts(task.spec))
    why = unusable or f"volume {names} in use, out of reach or above the limit of its plugin"
    return NodeFilter(
        FilterKind.VOLUMES,
        lambda info, node: some and book.find_attachments(task, node) is not None,
        f"{why} on {{}}",
        reason=lambda _: Reason.NODES_UNFIT if unusable else Reason.NO_ROOM,
    )


def _affinity(task: Task, rule: AffinityRule, nodes: NodeSet) -> NodeFilter:
    tasks, label, apart = nodes.tasks_by_zone(rule), rule.label, rule.apart
    where = f" ({label})" if label else ""
    # A service that stays near itself may go elsewhere once its old task has stopped.
    needs_other = not apart and rule.service_id != task.service_id
    return NodeFilter(
        FilterKind.AFFINITY,
        lambda info, node: (node_zone(label, node) in tasks) is not apart,
        f"not {'apart from' if apart else 'near'} service {rule.name}{where} on {{}}",
        rule=rule,
        reason=lambda _: Reason.NO_NEIGHBOR if needs_other else Reason.NO_ROOM,
    )


def _host_ports(need: TaskResources, nodes: NodeSet) -> NodeFilter | None:
    ports = need.ports
    if not ports:
        return None
    return NodeFilter(
        FilterKind.HOST_PORTS,
        lambda info, node: not any(port in info.ports for port in ports),
        "host-mode port already in use on {}",
        lambda refused: nodes.describe_port_conflict(refused[0].id, ports),
        reason=lambda _: Reason.NO_ROOM,
    )


_ALIASES = {"x86_64": "amd64", "aarch64": "arm64"}


def _platforms(task: Task) -> NodeFilter | None:
    placement = task.spec.placement
    if placement is None or not placement.platforms:
        return None
    wanted = [_normal(platform) for platform in placement.platforms]

    def check(info: NodeInfo, node: Node) -> bool:
        os, arch = _normal(node.description.platform)
        if not os and not arch:
            return False  # the node has not reported its platform yet
        return any(want_os in ("", os) and want_arch in ("", arch) for want_os, want_arch in wanted)

    return NodeFilter(FilterKind.PLATFORM, check, "unsupported platform on {}")


def _normal(platform: Platform) -> tuple[str, str]:
    arch = platform.architecture.lower()
    return platform.os.lower(), _ALIASES.get(arch, arch)


def _rights(task: Task) -> NodeFilter | None:
    """Return the filter for the task's devices and privileges, or None if the task has none.

    The node must allow them.
    """
    spec = task.spec.container_spec
    if spec is None or not (spec.devices or spec.privileged):
        return None
    wanted = spec.required_privileges
    return NodeFilter(
        FilterKind.RIGHTS,
        lambda info, node: wanted <= set(node.description.service_rights),
        f"service_rights does not allow {' or '.join(sorted(wanted))} on {{}}",
    )


_BUILT_IN_LOGS = ("", "none")


def _plugins(task: Task) -> NodeFilter | None:
    container = task.spec.container_spec
    volumes = container.volume_drivers if container is not None else frozenset()
    log = task.spec.log_driver.name if task.spec.log_driver is not None else ""
    if not volumes and log in _BUILT_IN_LOGS:
        return None

    def check(info: NodeInfo, node: Node) -> bool:
        plugins: dict[str, set[str]] = {}
        for plugin in node.description.engine.plugins:
            plugins.setdefault(plugin.type.lower(), set()).add(_untagged(plugin.name))
        logs = plugins.get("log", set())
        # If a node reports no log plugins, any log driver is accepted: old releases report none.
        return volumes <= plugins.get("volume", set()) and (
            log in _BUILT_IN_LOGS or not logs or _untagged(log) in logs
        )

    return NodeFilter(FilterKind.PLUGINS, check, "missing plugin on {}")


def _network_configs(task: Task) -> NodeFilter | None:
    """Return the filter for config-only networks, or None if the task needs none.

    The node must have all config-only networks from which the task's networks get their settings.
    """
    wanted = {item.config for item in task.networks_attachments if item.config}
    if not wanted:
        return None
    return NodeFilter(
        FilterKind.NETWORK_CONFIGS,
        lambda info, node: wanted <= {*node.description.network_configs},
        "missing network configuration on {}",
    )


def _untagged(name: str) -> str:
    return name.removesuffix(":latest")
