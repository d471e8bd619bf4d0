"""Draws the services of a project, and writes them as a compose file or as commands."""

import dataclasses
import random
from collections.abc import Collection, Iterator
from typing import Any

from tests.support.scenarios.images import DATA
from tests.support.scenarios.player import SHARED

STACK = "shop"
PGDATA = "/var/lib/postgresql/data"
NODE_LABEL = "app=1"
TIGHT_MEMORY = "5G"  # a machine has room for one such task
TOO_MUCH_MEMORY = "5120G"
# Each has the chance that a seed switches it on.
SHAPES = {
    "stack": 0.45,
    "global": 0.33,
    "replicas": 0.5,
    "slow": 0.1,
    "busy-manager": 0.5,
    "neighbour": 0.1,
    "parallel": 0.65,
    "failure-action": 0.35,
    "delay": 0.08,
    "tight": 0.4,
    "grace": 0.15,
    "numbered": 0.25,
    "workers": 0.3,
    "labelled": 0.03,
    "volume": 0.08,
    "image-volume": 0.25,
    "shared-files": 0.06,
    "route": 0.15,
    "api": 0.15,
    "job": 0.06,
    "secret": 0.05,
    "front": 0.12,
    "sidecar": 0.12,
    "migration": 0.42,
    "database": 0.08,
    "redis": 0.2,
    "project-files": 0.08,
}
_ONLY_IN_STACKS = {"front", "sidecar", "migration", "database", "redis", "project-files"}
_FURTHER_SERVICES = {"api", "job", "sidecar", "database", "redis"}


@dataclasses.dataclass(kw_only=True)
class Server:
    """A service that answers visitors, and gets releases."""

    key: str
    repository: str
    port: int
    suffix: str = ""  # the traits of all its releases
    replicas: int | None = 1  # None: global
    order: str = ""
    parallelism: int | None = None
    rollback_parallelism: int | None = None
    failure_action: str = ""
    delay: str = ""
    limit: str = ""  # what allows only one task on each node
    loss_grace: str = ""
    constraint: str = ""
    mount: str = ""  # SOURCE:TARGET
    has_route: bool = False
    hostname: str = ""

    @property
    def image(self) -> str:
        return f"{self.repository}:1{self.suffix}"

    @property
    def memory(self) -> str:
        return TIGHT_MEMORY if self.limit == "memory" else "0"

    def labels(self) -> dict[str, str]:
        labels = {
            "shoal.route": f"{self.key}.example.com:80" if self.has_route else "",
            "shoal.loss_grace": self.loss_grace,
            "shoal.volumes": "anywhere" if self.mount.startswith(SHARED) else "",
        }
        return _given(labels)

    def _update_config(self) -> dict[str, Any]:
        names = ("order", "parallelism", "failure_action", "delay")
        return _given({name: getattr(self, name) for name in names})

    def compose_entry(self) -> dict[str, Any]:
        placement = {
            "constraints": [self.constraint] if self.constraint else None,
            "max_replicas_per_node": 1 if self.limit == "per-node" else None,
        }
        reservations = {"reservations": {"memory": TIGHT_MEMORY}}
        deploy = {
            "mode": "global" if self.replicas is None else None,
            "replicas": None if self.replicas == 1 else self.replicas,
            "update_config": self._update_config(),
            "rollback_config": _given({"parallelism": self.rollback_parallelism}),
            "placement": _given(placement),
            "resources": reservations if self.limit == "memory" else None,
            "labels": self.labels(),
        }
        host_port = {"mode": "host", "published": self.port, "target": 80}
        port = host_port if self.limit == "port" else f"{self.port}:80"
        entry = {
            "image": self.image,
            "hostname": self.hostname,
            "ports": None if self.has_route else [port],
            "volumes": [self.mount] if self.mount else None,
            "deploy": _given(deploy),
        }
        return _given(entry)

    def flags(self) -> Iterator[str]:
        source, _, target = self.mount.partition(":")
        kind = "bind" if source == SHARED else "volume"
        mode = "mode=host," if self.limit == "port" else ""
        values = {
            "name": self.key,
            "hostname": self.hostname,
            "mode": "global" if self.replicas is None else None,
            "replicas": None if self.replicas == 1 else self.replicas,
            "publish": None if self.has_route else f"{mode}published={self.port},target=80",
            **{f"update-{name}": value for name, value in self._update_config().items()},
            "rollback-parallelism": self.rollback_parallelism,
            "replicas-max-per-node": 1 if self.limit == "per-node" else None,
            "reserve-memory": TIGHT_MEMORY if self.limit == "memory" else None,
            "constraint": self.constraint,
            "mount": f"type={kind},src={source},dst={target}" if source else None,
        }
        for name, value in _given(values).items():
            yield f"--{name.replace('_', '-')} {value}"
        for name, value in self.labels().items():
            yield f"--label {name}={value}"


@dataclasses.dataclass
class Project:
    shapes: frozenset[str]
    servers: list[Server]

    @property
    def is_stack(self) -> bool:
        return "stack" in self.shapes

    @property
    def first_machine(self) -> str:
        """Where the first replica usually starts."""
        return "w1" if self.shapes & {"busy-manager", "workers"} else "m1"

    def name(self, key: str) -> str:
        """Return the service's name in the cluster."""
        return f"{STACK}_{key}" if self.is_stack else key

    def data_files(self) -> dict[str, str]:
        """Return a file that each service with data may write, by the service's key."""
        web = self.servers[0]
        files = {
            "web": f"{DATA}/orders" if web.mount or web.repository == "wiki" else "",
            "db": f"{PGDATA}/orders" if "database" in self.shapes else "",
            "queue": f"{DATA}/dump.rdb" if "redis" in self.shapes else "",
        }
        return _given(files)

    def compose_file(self) -> dict[str, Any]:
        services = {server.key: server.compose_entry() for server in self.servers}
        file: dict[str, Any] = {"services": services}
        for shape, add in _ADDITIONS.items():
            if shape in self.shapes:
                add(file, services)
        mounts = (mount for entry in services.values() for mount in entry.get("volumes", ()))
        if names := [mount.partition(":")[0] for mount in mounts if mount[0].isalpha()]:
            file["volumes"] = {name: {} for name in names}
        return file


def draw_project(rng: random.Random, needed: Collection[str]) -> Project:
    """Return a project that has at least the shapes `needed`."""
    shapes = {shape for shape, chance in SHAPES.items() if rng.random() < chance}
    if "stack" not in shapes.union(needed):
        shapes -= _ONLY_IN_STACKS
    if "replicas" in needed:  # they are to be scaled
        shapes -= {"global", "image-volume"}
    if rng.random() < 0.4:  # each further service makes it rarer that two moves meet in one
        shapes -= _FURTHER_SERVICES
    shapes.update(needed)
    if shapes & _ONLY_IN_STACKS:
        shapes.add("stack")
    servers = [_draw_web(rng, shapes)]
    if "api" in shapes:
        replicas = rng.choice([1, 1, 2])
        servers.append(Server(key="api", repository="api", port=8081, replicas=replicas))
    return Project(frozenset(shapes), servers)


def _draw_web(rng: random.Random, shapes: Collection[str]) -> Server:
    web = Server(key="web", repository="web", port=8080)
    web.replicas = rng.choice([2, 3, 3]) if "replicas" in shapes else 1
    if "global" in shapes:
        web.replicas = None
    web.order = rng.choice(["", "stop-first", "start-first"])
    web.has_route = "route" in shapes and "front" not in shapes
    if "slow" in shapes:
        web.suffix = "-slow"
    if "parallel" in shapes and web.replicas != 1:
        web.parallelism = rng.choice([2, 2, 2, 0] if web.replicas == 3 else [1, 1, 1, 2, 0])
        web.rollback_parallelism = rng.choice([None, None, 0])
    if "failure-action" in shapes:
        web.failure_action = rng.choice(["rollback", "rollback", "rollback", "continue"])
    if "delay" in shapes:
        web.delay = "12s"
    if "tight" in shapes and web.replicas:
        web.limit = rng.choice(["per-node", "per-node", "port", "memory"])
    if "grace" in shapes:
        web.loss_grace = "3m"
    if "numbered" in shapes and web.replicas not in (None, 1):
        web.hostname = "web{{.Task.Slot}}"
    if "workers" in shapes:
        web.constraint = "node.role==worker"
    if "labelled" in shapes:
        web.constraint = f"node.labels.{NODE_LABEL.replace('=', '==')}"
    if "volume" in shapes:
        web.mount = f"uploads:{DATA}"
        web.replicas = rng.choice([1, 1, 1, web.replicas])
    elif "shared-files" in shapes:
        web.mount = f"{SHARED}:{DATA}"
    elif "image-volume" in shapes:
        web.repository = "wiki"
        web.replicas = 1
        web.order = rng.choice([web.order, "start-first"])
    if "front" in shapes:  # only then is a release checked through it
        web.order = rng.choice([web.order, "start-first", "start-first"])
    return web


Tree = dict[str, Any]


def _add_variables(file: Tree, services: Tree) -> None:
    for entry in services.values():
        entry["environment"] = {"KEY": "${KEY}"}


def _add_database(file: Tree, services: Tree) -> None:
    services["db"] = {
        "image": "postgres:17.1",
        "environment": {"POSTGRES_PASSWORD": "secret"},
        "volumes": [f"rows:{PGDATA}"],
        "healthcheck": {"test": "pg_isready", "interval": "2s"},
    }
    _depend(services["web"], "db", "service_healthy")


def _add_migration(file: Tree, services: Tree) -> None:
    services["migrate"] = {"image": "migrate:1"}
    _depend(services["web"], "migrate", "service_completed_successfully")
    if "db" in services:
        _depend(services["migrate"], "db", "service_healthy")


def _add_front(file: Tree, services: Tree) -> None:
    labels = {"shoal.route": "shop.example.com:80"}
    services["nginx"] = {"image": "nginx:1", "depends_on": ["web"], "deploy": {"labels": labels}}
    del services["web"]["ports"]


def _add_sidecar(file: Tree, services: Tree) -> None:
    services["vpn"] = {"image": "vpn:1"}
    services["agent"] = {"image": "agent:1", "network_mode": "service:vpn"}
    # Like web, the owner may have an order, and the sidecar a volume.
    if rules := services["web"].get("deploy", {}).get("update_config"):
        services["vpn"]["deploy"] = {"update_config": dict(rules)}
    if "volumes" in services["web"]:
        services["agent"]["volumes"] = [f"state:{DATA}"]


def _add_redis(file: Tree, services: Tree) -> None:
    services["queue"] = {"image": "redis:7"}


def _add_job(file: Tree, services: Tree) -> None:
    services["report"] = {"image": "migrate:1", "deploy": {"mode": "replicated-job"}}


def _add_project_files(file: Tree, services: Tree) -> None:
    file["secrets"] = {"key": {"file": "./key"}}
    for key in sorted(services.keys() & {"web", "api"}):
        services[key]["secrets"] = ["key"]
        services[key].setdefault("volumes", []).append("./app.conf:/etc/app.conf:ro")
    services["web"]["env_file"] = "web.env"


_ADDITIONS = {
    "variables": _add_variables,
    "database": _add_database,
    "migration": _add_migration,
    "front": _add_front,
    "sidecar": _add_sidecar,
    "redis": _add_redis,
    "job": _add_job,
    "project-files": _add_project_files,
}


def _depend(entry: Tree, key: str, condition: str) -> None:
    entry.setdefault("depends_on", {})[key] = {"condition": condition}


def _given(values: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in values.items() if value not in (None, "", {})}
