"""Asks a simulated cluster about its nodes, services and tasks, by their names."""

from pathlib import Path

from common.model.node import Node, NodeState
from common.model.service import Service
from common.model.task import Task
from tests.support.cluster.cluster import SimulatedCluster
from tests.support.cluster.machine import Machine
from tests.support.cluster.shim import Process


def node_names(cluster: SimulatedCluster, state: NodeState = NodeState.READY) -> set[str]:
    nodes = cluster.view().all(Node)
    return {node.description.hostname for node in nodes if node.status.state is state}


def services(cluster: SimulatedCluster) -> dict[str, Service]:
    return {service.spec.name: service for service in cluster.view().all(Service)}


def tasks_of(cluster: SimulatedCluster, service: str) -> list[Task]:
    """Return the service's tasks, the oldest first."""
    return cluster.view().find(Task, service_id=services(cluster)[service].id)


def task_states(cluster: SimulatedCluster, service: str) -> list[str]:
    return [task.status.state.name.lower() for task in tasks_of(cluster, service)]


def runs_on(cluster: SimulatedCluster, service: str) -> list[str]:
    return [process.machine.name for process in cluster.running(service)]


def only_process(cluster: SimulatedCluster, service: str) -> Process:
    processes = cluster.running(service)
    assert len(processes) == 1, processes
    return processes[0]


def volume_path(machine: Machine, name: str) -> Path:
    return machine.config.state_dir / "volumes" / name / "_data"
