"""Defines the words that several judges use: what has worked, and what has to serve."""

from typing import NamedTuple

from tests.support.finders.cluster_finder.history import Command, History, Node, Spec, StepEnd

# A fault or a command may have effects for so long after its end.
AFTERMATH_S = 30


class Finding(NamedTuple):
    kind: str  # GUARANTEE: RULE
    at_s: float
    text: str


def has_worked(history: History, service: str, release: str, before_s: float) -> bool:
    """Whether a process of the release has passed its health check.

    Whether its answers are errors, Shoal knows only for a service with a route.
    """
    spec = history.spec(service, before_s)
    is_checked = spec is not None and spec.has_route
    return any(
        run.release == release and run.up_s <= before_s and (run.is_sound or not is_checked)
        for run in history.runs_of(service)
    )


def has_served(history: History, service: str, before_s: float) -> bool:
    return any(run.serves_within(0, before_s) for run in history.runs_of(service))


def is_sound(spec: Spec) -> bool:
    """Whether the service's tasks would serve, as far as the spec shows."""
    return is_sound_release(spec.release) and not spec.fits_nowhere


def is_sound_release(release: str) -> bool:
    return not any(trait in release for trait in ("unhealthy", "crashes", "500", "fails"))


def is_stopped(history: History, service: str, at_s: float) -> bool:
    """Whether `stack stop` may have stopped the service, and no later command has to start it."""
    commands = history.commands_for(service, 0, at_s)
    stops = [command for command in commands if command.request.command == "stack stop"]
    return bool(stops) and not any(
        _starts(history, command) and command.began_s > stops[-1].ended_s for command in commands
    )


def _starts(history: History, command: Command) -> bool:
    if command.request.command == "stack start" and command.exit_code == 1:
        # It has waited in vain, unless a fault has kept it from reaching a leader.
        return not history.faults_within(command.began_s - AFTERMATH_S, command.ended_s)
    return command.request.command in ("stack start", "stack deploy") and command.has_waited


def is_disturbed(history: History, from_s: float, until_s: float) -> bool:
    """Whether a fault, a killed task or a change of nodes may have made a good release fail."""
    commands = history.commands_within(from_s - AFTERMATH_S, until_s)
    is_meddled = any(one.request.is_about_nodes or "stack kill" in one.line for one in commands)
    return is_meddled or bool(history.faults_within(from_s - AFTERMATH_S, until_s))


def is_all_well(history: History, end: StepEnd) -> bool:
    """Whether all nodes are active, and each service so far serves with a good release."""
    specs = list(history.servers(end.at_s))
    has_all = {
        spec.service for spec in history.specs if spec.since_s <= end.at_s and not spec.is_job
    }
    return (
        {spec.service for spec in specs} == has_all
        and not end.is_deploying
        and all(node.is_active for node in end.nodes.values())
        and all(is_sound(spec) and spec.status in ("", "completed") for spec in specs)
        and all(history.serving(spec.service, end.at_s) for spec in specs)
        and not any(is_stopped(history, spec.service, end.at_s) for spec in specs)
    )


def has_local_data(spec: Spec) -> bool:
    return spec.has_volume or spec.release.startswith(("wiki:", "redis:"))


def possible_replicas(history: History, spec: Spec, end: StepEnd) -> int:
    """Return how many replicas the nodes and the service's dependencies surely allow."""
    if history.faults_within(end.at_s, end.at_s) or not _has_dependencies(history, spec, end):
        return 0
    nodes = suitable_nodes(spec, end)
    wanted = len(nodes) if spec.replicas is None else spec.replicas
    if spec.has_volume:
        return min(wanted, 1) if _has_home(history, spec, end, nodes) else 0
    return min(wanted, len(nodes) if spec.is_one_per_node or not nodes else wanted)


def suitable_nodes(spec: Spec, end: StepEnd) -> set[str]:
    return {name for name, node in end.nodes.items() if _suits(name, node, spec)}


def _suits(hostname: str, node: Node, spec: Spec) -> bool:
    facts = {f"node.labels.{name}=={value}" for name, value in node.labels.items()}
    facts.add(f"node.hostname=={hostname}")
    facts.add("node.role==manager" if node.is_manager else "node.role==worker")
    constraints = {one.replace(" ", "") for one in spec.constraints if "typo" not in one}
    return node.is_active and node.is_ready and constraints <= facts


def _has_home(history: History, spec: Spec, end: StepEnd, suitable: set[str]) -> bool:
    """Whether the service's volume is on a suitable node, or a command says that it has moved."""
    runs = [run for run in history.runs_of(spec.service) if run.started_s <= end.at_s]
    if not runs or not suitable:
        return False
    if any(one.replicas != 1 for one in history.specs_of(spec.service)):
        is_moved = any("move" in one.line for one in history.commands_within(0, end.at_s))
        return not is_moved and {run.machine for run in runs} <= suitable  # each has a volume
    home = runs[-1].machine
    commands = history.commands_within(runs[-1].started_s, end.at_s)
    moves = [one for one in commands if one.request.is_about_nodes and "move" in one.line]
    if not moves:
        return home in suitable
    # Its new home is any other node, so all of those have to suit it.
    last = moves[-1]
    was_there = history.spec(spec.service, last.began_s) is not None  # no service, no move
    has_moved = was_there and last.exit_code == 0 and last.request.arguments == [home]
    return has_moved and suitable >= end.nodes.keys() - {home}


def _has_dependencies(history: History, spec: Spec, end: StepEnd) -> bool:
    for name in end.needs.get(spec.service, ()):
        needed = history.spec(name, end.at_s)
        if needed is None or not is_sound(needed):
            return False
        if needed.is_job and not _has_completed(history, needed, end):
            return False
        if not needed.is_job and not history.serving(name, end.at_s):
            return False
    return True


def _has_completed(history: History, job: Spec, end: StepEnd) -> bool:
    runs = [run for run in history.runs_of(job.service) if run.ended_s <= end.at_s]
    return bool(runs) and runs[-1].release == job.release
