"""Metrics of one machine: its containers, their use of resources, and the daemon.

Metrics with the prefix `engine_daemon_` have the same names as in Docker's daemon, so dashboards
for Docker work here, too.
"""

import os
import platform
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from common.model.task import SECOND
from node.metrics.prometheus_text import Labels, Metric, counter, gauge
from worker.engine.container_usage import ContainerUsage
from worker.engine.engine import Engine
from worker.engine.stats_and_top import machine_cpu_ns
from worker.network.controller.controller import NetworkController
from worker.runtime.cgroups.machine_memory import available_memory, machine_memory

# Parts of the network state. They are reported from the start, so that Prometheus sees the first
# difference as an increase.
_PARTS = (
    "names", "overlay", "mesh", "ports", "sandbox", "sockets", "firewall",
    "links", "settings", "tunnel", "bridges",
)  # fmt: skip
_SERVICE = "com.docker.swarm.service.name"


def engine_metrics(engine: Engine, version: str, node_id: str) -> Iterator[Metric]:
    """Yield metrics of the engine: its containers by state, health checks and events."""
    states = Counter(_state(container.state) for container in engine.list(all=True))
    yield Metric(
        "engine_daemon_container_states_containers",
        "Number of containers by state.",
        "gauge",
        [({"state": state}, states[state]) for state in ("paused", "running", "stopped")],
    )
    yield gauge(
        "engine_daemon_engine_info",
        "The engine and the system that it runs on.",
        1,
        version=version,
        architecture=platform.machine(),
        kernel=platform.release(),
        os_type="linux",
        daemon_id=node_id,
    )
    yield gauge("engine_daemon_engine_cpus_cpus", "CPUs of this machine.", os.cpu_count() or 1)
    yield gauge("engine_daemon_engine_memory_bytes", "Memory of this machine.", machine_memory())
    checks = engine.health_check_counts
    yield counter("engine_daemon_health_checks_total", "Health checks that ended.", checks.ended)
    yield counter(
        "engine_daemon_health_checks_failed_total", "Health checks that failed.", checks.failed
    )
    yield counter("engine_daemon_events_total", "Events of this daemon.", engine.events.published)
    yield gauge(
        "engine_daemon_events_subscribers_total",
        "Clients that follow the events.",
        engine.events.subscriber_count,
    )


def machine_metrics(state_dir: Path) -> Iterator[Metric]:
    """Yield the CPU time, free memory and disk space of this machine.

    Call it in a thread: it blocks.
    """
    yield counter(
        "shoal_machine_cpu_seconds_total",
        "CPU time that was used on this machine, by all processes.",
        machine_cpu_ns(idle=False) / SECOND,
    )
    yield gauge(
        "shoal_machine_memory_available_bytes",
        "Memory that processes can still get without swapping.",
        available_memory(),
    )
    disk = os.statvfs(state_dir)
    path = str(state_dir)
    yield gauge(
        "shoal_disk_size_bytes",
        "Size of the disk with the daemon's data.",
        disk.f_blocks * disk.f_frsize,
        path=path,
    )
    yield gauge(
        "shoal_disk_free_bytes",
        "Free space on the disk with the daemon's data.",
        disk.f_bavail * disk.f_frsize,
        path=path,
    )


_CONTAINER_METRICS: tuple[tuple[str, str, Callable[[ContainerUsage], float | None]], ...] = (
    (
        "cpu_seconds_total",
        "CPU time that a container has used.",
        lambda one: one.usage.cpu_ns / SECOND,
    ),
    (
        "throttled_seconds_total",
        "Time that a container waited because of its CPU limit.",
        lambda one: one.usage.throttled_ns / SECOND,
    ),
    (
        "memory_bytes",
        "Memory that a container uses, without file caches that can be dropped.",
        lambda one: one.memory,
    ),
    (
        "memory_limit_bytes",
        "Memory limit of a container, if it has one.",
        lambda one: one.usage.memory_limit or None,
    ),
    (
        "oom_kills_total",
        "Processes of a container that were killed for lack of memory.",
        lambda one: one.oom_kills,
    ),
    (
        "network_received_bytes_total",
        "Bytes that a container received.",
        lambda one: one.received_bytes,
    ),
    ("network_sent_bytes_total", "Bytes that a container sent.", lambda one: one.sent_bytes),
    (
        "disk_read_bytes_total",
        "Bytes that a container read from disks.",
        lambda one: sum(disk.read_bytes for disk in one.usage.disks),
    ),
    (
        "disk_written_bytes_total",
        "Bytes that a container wrote to disks.",
        lambda one: sum(disk.write_bytes for disk in one.usage.disks),
    ),
)


def container_metrics(usages: Sequence[ContainerUsage], engine: Engine) -> Iterator[Metric]:
    """Yield the CPU time, memory, network and disk traffic of each running container."""
    named = [(_labels(one.name, one.labels), one) for one in usages]
    # The kill of a main process removes the cgroup, before a scrape can see its counter rise.
    measured = {one.id for one in usages}
    killed = [one for one in engine.list(all=True) if one.oom_killed and one.id not in measured]
    for name, help_text, value_of in _CONTAINER_METRICS:
        values = [(labels, value_of(one)) for labels, one in named]
        if name == "oom_kills_total":
            values += [(_labels(one.name, one.config.labels or {}), 1) for one in killed]
        yield Metric(
            f"shoal_container_{name}",
            help_text,
            "counter" if name.endswith("_total") else "gauge",
            [(labels, value) for labels, value in values if value is not None],
        )


def network_drift_metrics(networks: NetworkController, refused: int) -> Iterator[Metric]:
    """Yield the numbers of checks, differences and repairs of this machine's network state.

    `refused`: see `NetworkController.dropped_packet_count`.
    """
    yield counter(
        "shoal_overlay_refused_packets_total",
        "Packets for overlay networks that were dropped, because their source is not a node.",
        refused,
    )
    counts = networks.counts
    parts = dict.fromkeys((*_PARTS, *counts.differences))
    yield Metric(
        "shoal_network_differences_total",
        "Facts in which the kernel differed from the endpoint table.",
        "counter",
        [({"part": part}, counts.differences[part]) for part in parts],
    )
    yield counter(
        "shoal_network_repairs_total",
        "Repairs of the kernel's network state, after a difference or a refusal.",
        counts.repairs,
    )
    yield counter(
        "shoal_network_audits_total",
        "Comparisons of the kernel with the endpoint table.",
        counts.audits,
    )


def _labels(name: str, labels: Labels) -> Labels:
    service = labels.get(_SERVICE, "")
    return {"container": name} | ({"service": service} if service else {})


def _state(state: str) -> str:
    return state if state in ("running", "paused") else "stopped"
