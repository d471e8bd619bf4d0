"""Names the settings without which Redis Cluster and Sentinel break. Does no I/O.

Their members remember each other's addresses, which change with each task. docs/guides/redis.md has
whole files.
"""

import re
from collections.abc import Collection, Iterator, Sequence

from common.model.extension_labels import STACK
from common.model.network import OVERLAY, Network
from common.model.service import Service
from common.volumes.database_table import REDIS
from common.volumes.service_kind import classify_service
from manager.store.view import View

_CLUSTER = re.compile(r"--cluster-enabled\W+yes")
_REPLICA = re.compile(r"--(replicaof|slaveof)\b")
_SENTINEL = re.compile(r"--sentinel\b|redis-sentinel")
_MAY_ANNOUNCE = re.compile(r"announce-ip|\.conf\b")  # a file of settings may have it
_NAME_MAY_FAIL = " (some releases before Redis 8.8, such as 7.4.9, refuse a name there)"


def announce_warnings(
    view: View, services: Sequence[Service], changed: Collection[str]
) -> Iterator[str]:
    """Yield a warning for each of a stack's `changed` services that has to announce its name."""
    has_sentinel = any(_SENTINEL.search(_command_line(service)) for service in services)
    for service in services:
        line = _command_line(service)
        if service.spec.name not in changed or _MAY_ANNOUNCE.search(line):
            continue
        if _CLUSTER.search(line):
            harm, option = "its Redis Cluster breaks when the tasks get new addresses", "cluster"
        elif has_sentinel and _REPLICA.search(line):
            harm, option = "Sentinel can make a master its own replica", "replica"
        else:
            continue
        if classify_service(service).database is REDIS and _is_on_overlay(view, service):
            name = service.spec.name.removeprefix(f"{service.spec.labels.get(STACK)}_")
            caveat = _NAME_MAY_FAIL if option == "cluster" else ""
            yield (
                f"{service.spec.name}: {harm}; let each server announce the name of its service, "
                f"here with --{option}-announce-ip {name}{caveat}"
            )


def _command_line(service: Service) -> str:
    container = service.spec.task_template.container_spec
    return " ".join((container.image, *container.command, *container.args)) if container else ""


def _is_on_overlay(view: View, service: Service) -> bool:
    networks = (view.get(Network, one.target) for one in service.spec.task_template.networks)
    return any(network and network.spec.driver == OVERLAY for network in networks)
