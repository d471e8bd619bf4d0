"""The compose files of the site, and their images."""

import random
from pathlib import Path
from typing import Any

from lab import stand_ins

START_S = 15  # how long `solo` takes to start
SOLO_PORT = 8080  # in the routing mesh
FRONT_PORT = 8081  # leads to the task on the same node
EXTRA_PORT = 8082  # in the routing mesh
PYTHON = "python:3.13"
_CHECKS = {"interval": "5s", "start_period": "2m", "start_interval": "250ms"}


def archives() -> list[Path]:
    return [path for path in stand_ins.shop() if path.name.startswith(("python-", "postgres-"))]


def site(release: int) -> dict[str, Any]:
    """Return the main stack. A new release changes `web` and `front`."""
    login = {"PGHOST": "db", "PGUSER": "postgres", "PGPASSWORD": "lab"}
    settings = login | {"RELEASE": str(release)}
    solo = _app(START_S, labels=_route("solo"))
    web = _app(0, replicas=3, placement={"max_replicas_per_node": 1}, labels=_route("web"))
    front = _app(0, mode="global") | {
        "ports": [{"target": 8000, "published": FRONT_PORT, "mode": "host"}],
        "depends_on": ["web"],
    }
    return _project(
        "data",
        web=web | {"environment": settings},
        front=front | {"environment": settings},
        solo=solo | {"environment": login, "ports": [f"{SOLO_PORT}:8000"]},
        db={
            "image": "postgres:17",
            "environment": {"POSTGRES_PASSWORD": "lab"},
            "volumes": ["data:/var/lib/postgresql/data"],
            "healthcheck": {"test": "pg_isready -q -t 25 -h 127.0.0.1 -U postgres", **_CHECKS},
        },
    )


def blog(release: int, directory: Path) -> dict[str, Any]:
    """Return a stack whose server shares a volume with a worker that ignores its stop signal.

    Its image is built from `directory`, so a node that has not run it has to unpack it.
    """
    (directory / "assets").write_bytes(random.Random(0).randbytes(20 << 20))
    (directory / "Dockerfile").write_text(f"FROM {PYTHON}\nCOPY assets /\n")
    shared = {"volumes": ["uploads:/uploads"], "environment": {"RELEASE": str(release)}}
    server = _app(0, labels=_route("blog"), update_config={"order": "stop-first"})
    del server["image"]
    work = ["sh", "-c", "while :; do date >>/uploads/log; sleep 60; done"]
    return _project(
        "uploads",
        server=server | shared | {"build": "."},
        worker={"image": PYTHON, "command": work} | shared,
    )


def extra(start_s: int, **deploy: object) -> dict[str, Any]:
    """Return a stack with one server, for a row that needs certain settings."""
    return _project(app=_app(start_s, **deploy) | {"ports": [f"{EXTRA_PORT}:8000"]})


def writer(log: Path, loss_grace: str) -> dict[str, Any]:
    """Return a stack whose server appends a random id to `log`, until 8 s after its stop."""
    labels = {"shoal.volumes": "anywhere"}
    if loss_grace:
        labels["shoal.loss_grace"] = loss_grace
    # The host name would not tell the tasks apart, because a successor inherits it.
    write = (
        "cat /proc/sys/kernel/random/uuid >/tmp/id; "
        f"while :; do cat /tmp/id >>/shared/{log.name}; sleep 0.2; done"
    )
    project = extra(0, labels=labels, update_config={"order": "stop-first"})
    project["services"]["app"] |= {
        "command": ["sh", "-c", f"trap 'sleep 8; exit' TERM; {write} & python /app 0 & wait"],
        "volumes": [f"{log.parent}:/shared"],
    }
    return project


def job() -> dict[str, Any]:
    """Return the spec of a job without a second attempt. It works until `Site.hurry` ends it."""
    work = ["sh", "-c", "trap 'exit 1' TERM; until [ -e /tmp/go ]; do sleep 0.5; done"]
    return {
        "Name": "job",
        "Mode": {"ReplicatedJob": {"MaxConcurrent": 1, "TotalCompletions": 1}},
        "TaskTemplate": {
            "ContainerSpec": {"Image": PYTHON, "Command": work},
            "RestartPolicy": {"Condition": "none"},
        },
    }


def _project(*volumes: str, **services: object) -> dict[str, Any]:
    configs = {"app": {"file": str(Path(__file__).with_name("app.py"))}}
    return {"services": services, "volumes": {name: {} for name in volumes}, "configs": configs}


def _app(start_s: int, **deploy: object) -> dict[str, Any]:
    return {
        "image": PYTHON,
        "command": ["python", "/app", str(start_s)],
        "configs": ["app"],
        "healthcheck": {"test": ["CMD", "nc", "127.0.0.1", "8000", "-e", "true"], **_CHECKS},
        "deploy": deploy,
    }


def _route(name: str) -> dict[str, str]:
    return {"shoal.route": f"{name}.test:8000"}
