"""Tests that containers cannot ask for CPUs and memory nodes that the machine does not have."""

import pytest

from common.errors import Invalid
from common.model.container import HostConfig
from worker.engine.config import cpuset

ONLINE = {"cpu": "0-3,6", "node": "0"}


@pytest.mark.parametrize(
    "host",
    [
        HostConfig(),
        HostConfig(nano_cpus=5_000_000_000, cpuset_cpus="1-3, 6", cpuset_mems="0"),
    ],
)
def test_cpus_and_memory_nodes_of_the_machine_are_accepted(host: HostConfig) -> None:
    cpuset.check_available(host, ONLINE.__getitem__)


@pytest.mark.parametrize(
    ("host", "why"),
    [
        (HostConfig(nano_cpus=5_010_000_000), "range of CPUs is from 0.01 to 5.00"),
        (HostConfig(cpuset_cpus="3-5"), "CPUs are not available - requested 3-5, available: 0-3,6"),
        (HostConfig(cpuset_cpus="99"), "CPUs are not available"),
        (HostConfig(cpuset_mems="1"), "memory nodes are not available"),
        (HostConfig(cpuset_cpus="3-1"), "CpusetCpus = '3-1' is not a list"),
        (HostConfig(cpuset_cpus="0,"), "CpusetCpus = '0,' is not a list"),
        (HostConfig(cpuset_mems="all"), "CpusetMems = 'all' is not a list"),
    ],
)
def test_missing_or_invalid_cpus_and_memory_nodes_are_refused(host: HostConfig, why: str) -> None:
    with pytest.raises(Invalid, match=why):
        cpuset.check_available(host, ONLINE.__getitem__)


def test_cpu_0_and_memory_node_0_of_this_machine_are_accepted() -> None:
    cpuset.check_available(HostConfig(nano_cpus=10_000_000, cpuset_cpus="0", cpuset_mems="0"))
