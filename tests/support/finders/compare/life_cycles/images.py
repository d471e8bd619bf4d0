"""The images of a case. They have busybox and SQLite; `program.sh` is mounted into them."""

import functools
import shutil
from pathlib import Path
from typing import Any

from lab import images
from lab.namespaces import LabError
from tests.support.finders.compare.life_cycles.cases import DIRECTORIES, Case
from tests.support.registry import TestImage

PROGRAM = Path(__file__).with_name("program.sh").read_text()
_ENTRYPOINT = ["sh", "/witness/program"]
_SERVERS = {"mariadb": "mariadbd", "rabbitmq": "rabbitmq-server"}
_SECOND = 1_000_000_000
_busybox = functools.cache(images.base_layer)


def database(case: Case, build: int) -> TestImage:
    """Return the database's image. If nobody is to take a later build, that refuses the files."""
    directory = DIRECTORIES[case.image]
    major = 16 + build if case.keeps_image else 17
    variables = {
        "DATA": case.data_directory,
        "BUILD": build,
        "MAJOR": major,
        "BY_HOST": "yes" if case.names_files_after_host else "",
        "NEEDS_SETUP": "yes" if case.has_setup else "",
        "SOCKET_AGE": round(case.db_check.first_s * 80) if case.db_check else 0,
    }
    if case.image == "postgres":
        variables |= {"PGDATA": directory, "PG_MAJOR": major}
    return _image(
        [_busybox()],
        variables,
        Cmd=[_SERVERS.get(case.image, case.image)],
        # Some images, such as that of Elasticsearch, declare no volume.
        Volumes={} if case.storage == "own" and case.image == "rabbitmq" else {directory: {}},
        ExposedPorts={"5432/tcp": {}},
    )


def app(case: Case) -> TestImage:
    config: dict[str, Any] = {"Cmd": ["app"], "ExposedPorts": {"8000/tcp": {}}}
    if check := case.app_check:
        config["Healthcheck"] = {
            "Test": ["CMD", *_ENTRYPOINT, "check-app"],
            "Interval": round(check.interval * _SECOND),
            "Timeout": round(check.timeout * _SECOND),
            "Retries": check.retries,
            "StartPeriod": round(check.start_period * _SECOND),
        }
    layers = [_busybox(), _sqlite()] if case.sqlite else [_busybox()]
    closes = case.sqlite and case.closes_sqlite
    return _image(layers, {"CLOSES": "yes" if closes else ""}, **config)


def _image(layers: list[bytes], variables: dict[str, Any], **config: Any) -> TestImage:
    env = [images.PATH, *(f"{name}={value}" for name, value in variables.items())]
    architecture = images.architecture()
    return TestImage(*layers, architecture=architecture, Entrypoint=_ENTRYPOINT, Env=env, **config)


@functools.cache
def _sqlite() -> bytes:
    program = shutil.which("sqlite3")
    if program is None:
        raise LabError("the life cycles need SQLite: apt-get install sqlite3")
    sources = {"bin/sqlite3": Path(program)}
    sources |= {str(path).lstrip("/"): path for path in images.libraries(Path(program))}
    files = {name: images.File(path.read_bytes(), 0o755) for name, path in sources.items()}
    return images.layer(files)
