"""The compose files of the rows, and their images. None has a limit or a reservation."""

import shutil
from pathlib import Path
from typing import Any

from lab import greedy, stand_ins

Service = dict[str, Any]
PYTHON = "python:3.13"
DATABASE_PORT = 5432
PORTS = {"shop": 8000, "large": 8001}  # where Compose publishes what Shoal has routes for
# More than each of 50 workers, so the kernel alone would kill the site before them
WEB_MB = 60
_CHECKS = {"interval": "5s", "start_period": "10m", "start_interval": "250ms"}
_SETUP = r"""printf 'local all all trust\nhost all all all trust\n' >"$PGDATA/pg_hba.conf"
psql -c 'CREATE TABLE notes (text text); ALTER TABLE notes ALTER text SET STORAGE EXTERNAL'
"""
# The rows fill most of the shared buffers, which count for each process that has touched them.
FIRST_ROWS = "INSERT INTO notes SELECT repeat('x', 1000) FROM generate_series(1, 80000)"


def save_archives(directory: Path) -> None:
    """Write the archives of all images to `directory`, for a computer that cannot build them."""
    shutil.rmtree(directory, ignore_errors=True)
    for path in archives(directory):
        if path.parent != directory:
            shutil.copy(path, directory)


def archives(directory: Path) -> list[Path]:
    """Return the archives of all images. Those that are not cached are written to `directory`."""
    programs = [path for path in stand_ins.shop() if path.name.startswith(("python-", "postgres-"))]
    return [*programs, greedy.archive(directory)]


def shop(directory: Path) -> dict[str, Any]:
    """Return the stack that has to survive: a database, and a site that writes to it."""
    (directory / "setup.sh").write_text(_SETUP)
    database = {
        "image": "postgres:17",
        "environment": {"POSTGRES_PASSWORD": "lab"},
        "ports": [f"{DATABASE_PORT}:5432"],
        "volumes": ["data:/var/lib/postgresql/data"],
        "configs": [{"source": "setup", "target": "/docker-entrypoint-initdb.d/setup.sh"}],
        "healthcheck": {"test": "pg_isready -q -h 127.0.0.1 -U postgres", **_CHECKS},
    }
    web = app(WEB_MB, "1")
    web["depends_on"] = {"db": {"condition": "service_healthy"}}
    web["environment"] |= {"PGHOST": "db", "PGUSER": "postgres"}
    stack = project(db=database, web=web)
    stack["configs"]["setup"] = {"file": str(directory / "setup.sh")}
    return stack


def app(megabytes: int, release: str) -> Service:
    """Return a site that keeps `megabytes` of memory."""
    return {
        "image": PYTHON,
        "command": ["python", "/app", str(megabytes)],
        "environment": {"RELEASE": release},
        "configs": ["app"],
        "healthcheck": {"test": ["CMD", "nc", "127.0.0.1", "8000", "-e", "true"], **_CHECKS},
    }


def offender(command: str, **keys: object) -> Service:
    """Return a service that runs a program of `lab.greedy`."""
    return {"image": greedy.NAME, "command": command.split(), "stop_grace_period": "1s", **keys}


def project(**services: Service) -> dict[str, Any]:
    """Return a compose file with the services, and the volumes and the config that they use."""
    mounts = [mount for service in services.values() for mount in service.get("volumes", ())]
    stack = {"services": services, "volumes": {mount.partition(":")[0]: {} for mount in mounts}}
    if any("configs" in service for service in services.values()):
        return stack | {"configs": {"app": {"file": str(Path(__file__).with_name("app.py"))}}}
    return stack
