"""The images of scenarios. Their programs take about as long as the real ones."""

import asyncio
import dataclasses
import json
import re
from typing import Any

from tests.support.cluster.registry import Program, Registry
from tests.support.cluster.shim import Process

_HEALTH_CHECK = {"Test": ["CMD", "check"], "Interval": 2 * 10**9, "StartPeriod": 20 * 10**9}
PULL_S = 20  # of a release that is `big`
DATA = "/data"
_PGDATA = "/var/lib/postgresql/data"


class Image:
    def __init__(self, program: Program, **config: Any) -> None:
        self.program = program
        self.config = config

    def push(self, registry: Registry, tag: str) -> None:
        exposed: dict[str, object] = {f"{port}/tcp": {} for port in self.program.ports}
        registry.push(tag, self.program, ExposedPorts=exposed, **self.config)


def _web(**behaviour: Any) -> Image:
    program = dataclasses.replace(Program(boot_s=3, stop_s=1), **behaviour)
    return Image(program, Healthcheck=_HEALTH_CHECK)


def _wiki(release: int) -> Image:
    return Image(
        Program(boot_s=3, stop_s=1),
        volumes=("/data",),
        files={"/data/settings.ini": f"defaults of release {release}"},
        Healthcheck=_HEALTH_CHECK,
    )


def _migration(exit_code: int = 0) -> Image:
    return Image(Program(ports=(), exits_after_s=2, exit_code=exit_code), Cmd=["migrate"])


def _redis() -> Image:
    return Image(
        Program(boot_s=0.5, stop_s=0.5, ports=(6379,)),
        volumes=("/data",),
        Entrypoint=["docker-entrypoint.sh"],
        Cmd=["redis-server"],
        WorkingDir="/data",
    )


def _postgres(major: int) -> Image:
    return Image(
        Program(boot_s=2, stop_s=1, ports=(5432,), on_start=_open_database),
        volumes=(_PGDATA,),
        Entrypoint=["docker-entrypoint.sh"],
        Cmd=["postgres"],
        Env=[f"PG_MAJOR={major}", f"PGDATA={_PGDATA}"],
        StopSignal="SIGINT",
    )


def _open_database(process: Process) -> None:
    """Set up an empty directory, and refuse that of another major version."""
    marker = f"{process.env['PGDATA']}/PG_VERSION"
    version = f"{process.env['PG_MAJOR']}\n"
    if not process.path(marker).exists():
        process.write(marker, version)
    elif process.path(marker).read_text() != version:
        process.exit_after(0.5, 1)


IMAGES = {
    "web:1": _web(),
    "web:2": _web(),
    "web:3": _web(),
    "web:slow": _web(boot_s=15, stop_s=8),
    "web:crashes": _web(exits_after_s=1, exit_code=1),
    "web:unhealthy": _web(is_healthy=False),
    "web:answers-500": _web(http_status=500),
    "wiki:1": _wiki(1),
    "wiki:2": _wiki(2),
    "agent:1": Image(Program(stop_s=1)),
    "migrate:1": _migration(),
    "migrate:2": _migration(),
    "migrate:fails": _migration(exit_code=1),
    "redis:7": _redis(),
    "redis:8": _redis(),
    "postgres:17.1": _postgres(17),
    "postgres:17.2": _postgres(17),
    "postgres:18.0": _postgres(18),
    "nginx:1": Image(
        Program(boot_s=0.2, stop_s=0.2, upstream="web"),
        Cmd=["nginx", "-g", "daemon off;"],
        StopSignal="SIGQUIT",
    ),
}


def _write_log(process: Process) -> None:
    process.write(f"{DATA}/app.log", "starting")


_CRASH = {"exits_after_s": 1, "exit_code": 1}
# What the words after a release's number change in its program.
_TRAITS: dict[str, dict[str, Any]] = {
    "slow": {"boot_s": 15},
    "big": {},
    "unhealthy": {"is_healthy": False},
    "crashes": _CRASH,
    "500": {"http_status": 500},
    "writes": {"on_start": _write_log},
}
_RELEASE = re.compile(rf"\b(web|api|wiki|migrate):(\d+)((?:-(?:{'|'.join(_TRAITS)}))*)(?![\w.-])")


def find_release(tag: str) -> Image | None:
    """Return the image of a tag such as `web:7` or `wiki:4-writes-crashes`."""
    match = _RELEASE.fullmatch(tag)
    if tag in IMAGES or match is None:
        return IMAGES.get(tag)
    name, number, traits = match.groups()
    image = {"wiki": _wiki(int(number)), "migrate": _migration()}.get(name) or _web()
    for trait in traits.split("-")[1:]:
        image.program = dataclasses.replace(image.program, **_TRAITS[trait])
    if "-big" in tag:  # a layer that no other release has
        image.config["files"] = {**image.config.get("files", {}), "/assets": tag}
    return image


def fill(registry: Registry, text: str) -> None:
    """Push `IMAGES`, and the releases that `text` names."""
    releases = sorted({match[0] for match in _RELEASE.finditer(text)} - IMAGES.keys())
    for tag in (*IMAGES, *releases):
        image = find_release(tag)
        assert image is not None
        image.push(registry, tag)
    registry.remove("web:missing")
    _delay_pulls(registry, [tag for tag in releases if "-big" in tag])


def _delay_pulls(registry: Registry, tags: list[str]) -> None:
    """Delay the layer of each pull. The registries of older commits have no such setting."""

    async def answer_late(request: Any) -> Any:
        if request.path.rpartition("/")[2] in slow_blobs:
            await asyncio.sleep(PULL_S)
        return await answer(request)

    manifests = (registry._contents[registry.digest_of(tag)] for tag in tags)
    slow_blobs = {json.loads(manifest)["layers"][0]["digest"] for manifest in manifests}
    answer = registry._answer
    registry._answer = answer_late


def find_name(program: Program) -> str | None:
    """Return the name of the image with this program, whichever tag it was pulled by."""
    return next((name for name, image in IMAGES.items() if image.program is program), None)
