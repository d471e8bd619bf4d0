"""Describes the clusters of `bench.scale --whole`, and writes the compose files of their stacks."""

import json
from dataclasses import dataclass, replace
from typing import Any

Service = dict[str, Any]
HEALTHY = {"test": ["CMD", "true"], "interval": "5s"}
# Services that wait form layers. Each one awaits some of the layer before its own.
LAYERS, AWAITED = 5, 4


@dataclass(frozen=True)
class Size:
    """All numbers after `workers` are for the first stack. The other stacks are `shop(Size())`."""

    stacks: int = 1
    removed: int = 0  # further stacks
    stopped: int = 0
    workers: int = 3
    services: int = 6
    replicas: int = 2
    routes: int = 0
    volumes: int = 0  # in services with ten each
    sidecars: int = 0
    variables: int = 0
    files: int = 0
    unplaced: int = 0
    crashing: int = 0
    chain: int = 0
    has_largest_service: bool = False


def _tenfold(field: str, usual: int, base: Size = Size()) -> dict[str, Size]:
    changes: list[dict[str, Any]] = [{field: usual}, {field: 10 * usual}]
    return {f"{field}-{change[field]}": replace(base, **change) for change in changes}


SIZES = {
    **_tenfold("stacks", 5),
    **_tenfold("services", 6),
    **_tenfold("replicas", 20),
    **_tenfold("workers", 3),
    **_tenfold("routes", 50),
    **_tenfold("volumes", 50),
    **_tenfold("sidecars", 3),
    **_tenfold("variables", 200),
    **_tenfold("files", 90),
    **_tenfold("removed", 5),
    **_tenfold("stopped", 3),
    **_tenfold("unplaced", 10),
    **_tenfold("crashing", 5),
    **_tenfold("chain", 10),
    # The limits of the role `deploy`
    "largest-service": Size(services=106, has_largest_service=True),
    "largest-stack": Size(services=500, replicas=1500, workers=6),
}


def shop(size: Size, stack: str, release: int = 1) -> dict[str, str]:
    """Return the files of a project, by their names."""
    services = _usual_services(size, stack, release) | _further_services(size, stack)
    files = {f"conf/{number}.conf": f"setting {number}\n" for number in range(size.files)}
    if files:
        services["web"]["volumes"] = ["./conf:/etc/conf:ro"]
    if size.has_largest_service:
        services["largest"] = _largest_service(list(services)[-100:])
    mounts = (mount for service in services.values() for mount in service.get("volumes", ()))
    sources = {mount.partition(":")[0] for mount in mounts} - {"./conf"}
    secrets = {name for service in services.values() for name in service.get("secrets", ())}
    compose = {
        "services": services,
        "volumes": {name: {} for name in sorted(sources)},
        "secrets": {name: {"file": "key.txt"} for name in sorted(secrets)},
    }
    return files | {"compose.yaml": json.dumps(compose), "key.txt": "key\n"}


def _usual_services(size: Size, stack: str, release: int) -> dict[str, Service]:
    after_db = {"db": {"condition": "service_healthy"}}
    nightly = {"mode": "replicated-job", "labels": {"shoal.schedule": "0 3 * * *"}}
    return {
        "db": {"image": "db:1", "volumes": ["rows:/data"], "healthcheck": HEALTHY},
        "cache": {"image": "cache:1"},
        "web": {
            "image": f"web:{release}",
            "environment": {f"SETTING_{number}": "on" for number in range(size.variables)},
            "secrets": ["key"],
            "healthcheck": HEALTHY,
            "depends_on": after_db,
            "deploy": {
                "replicas": size.replicas,
                "labels": {"shoal.route": f"{stack}.test:80"},
                "update_config": {"parallelism": max(size.replicas // 4, 1)},
            },
        },
        "uploads": {"image": "uploads:1", "volumes": ["media:/data"], "depends_on": after_db},
        "queue": {"image": "queue:1", "depends_on": after_db},
        "report": {"image": "report:1", "deploy": nightly},
    }


def _further_services(size: Size, stack: str) -> dict[str, Service]:
    found: dict[str, Service] = {}
    for number in range(0, size.routes, 10):
        hosts = ",".join(f"site{number + n}.{stack}.test:80" for n in range(10))
        found[f"site{number}"] = {"image": "site:1", "deploy": {"labels": {"shoal.route": hosts}}}
    for number in range(0, size.volumes, 10):
        mounts = [f"v{number + n}:/srv/d{n}" for n in range(10)]
        found[f"store{number}"] = {"image": "store:1", "volumes": mounts}
    for number in range(size.sidecars):
        found[f"side{number}"] = {"image": "sidecar:1", "network_mode": "service:cache"}
    if size.unplaced:
        deploy = {"replicas": size.unplaced, "placement": {"constraints": ["node.labels.gpu==1"]}}
        found["unplaced"] = {"image": "web:1", "deploy": deploy}
    for number in range(size.crashing):
        found[f"crash{number}"] = {"image": "crash:1"}
    width = max(size.chain // LAYERS, 1)
    for number in range(size.chain):
        first = (number // width - 1) * width
        earlier = [first + (number * AWAITED + n) % width for n in range(AWAITED) if first >= 0]
        awaited = {f"link{n}": {"condition": "service_healthy"} for n in earlier}
        found[f"link{number}"] = {"image": "slow:1", "healthcheck": HEALTHY, "depends_on": awaited}
    for number in range(size.services - 6):
        found[f"app{number}"] = {"image": "app:1"}
    return found


def _largest_service(dependencies: list[str]) -> Service:
    constraints = [f"node.labels.rule{number}!=1" for number in range(100)]
    return {
        "image": "store:1",
        "volumes": [f"large{number}:/srv/d{number}" for number in range(50)],
        "tmpfs": [f"/run/d{number}" for number in range(150)],
        "secrets": [f"key{number}" for number in range(200)],
        "networks": {"default": {"aliases": [f"alias{number}" for number in range(199)]}},
        "depends_on": dependencies,
        "deploy": {
            "labels": {f"label{number}": "1" for number in range(490)},
            "placement": {"constraints": constraints},
        },
    }
