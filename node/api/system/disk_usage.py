"""Route of /system/df: the disk space that this node's objects take."""

import contextlib
import datetime as dt
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from aiohttp import web

from common.asyncio_tasks import read_in_thread
from common.disk import usage_breakdown
from common.disk.usage_breakdown import DiskConsumer
from common.errors import Invalid, NotFound
from common.model.base import to_builtins
from node.api.containers.containers import container_sizes
from node.api.images.images import image_summaries
from node.api.server import api_versions, params
from node.api.server.daemon_interface import Backend
from node.api.server.route import Route, json_response
from worker.builder.build_service import BuildCacheEntry

_KINDS = {
    "container": ("ContainerUsage", "Containers"),
    "image": ("ImageUsage", "Images"),
    "volume": ("VolumeUsage", "Volumes"),
    "build-cache": ("BuildCacheUsage", "BuildCache"),
}
_ALIVE = ("running", "paused", "restarting")


class DiskUsageRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon

    def routes(self) -> list[Route]:
        return [Route("GET", "/system/df", self.usage)]

    async def usage(self, request: web.Request) -> web.StreamResponse:
        """Return the disk usage of each kind of object, or only of the kinds in `type`.

        Before API 1.52, the response has lists of objects. Since then, it has totals, and lists
        only with `verbose`. Version 1.52 also has the old lists, unless the client sets `verbose`.

        Shoal adds `LogUsage`, `SharedImageUsage` on managers that keep built images, and `Largest`
        with the largest consumer and how to free its space.
        """
        kinds = request.query.getall("type", []) or list(_KINDS)
        if unknown := set(kinds) - set(_KINDS):
            raise Invalid(f"type = {sorted(unknown)[0]!r} is not known: use {', '.join(_KINDS)}")
        shown: dict[str, Any] = {"BuilderSize": 0}
        found: list[DiskConsumer] = []
        for kind in dict.fromkeys(kinds):
            usage, items = await self._of(kind)
            found += _consumers(kind, usage, items)
            if kind == "container":
                logs = await read_in_thread(_logs, self._daemon.config.state_dir, items)
                shown["LogUsage"] = _log_usage(items, logs, params.strict_flag(request, "verbose"))
                found += logs
            if kind == "image" and (
                held := await read_in_thread(self._daemon.images.shared.image_sizes)
            ):
                rows = [{"Id": digest, "Size": size} for digest, size in held.items()]
                totals, _ = _sums(rows, [(size, True) for size in held.values()])
                shown["SharedImageUsage"] = totals | {"Items": rows}
            sums, listed = _KINDS[kind]
            shown[sums] = usage | (
                {"Items": items} if params.strict_flag(request, "verbose") else {}
            )
            if "verbose" not in request.query:
                shown[listed] = items
                if kind == "image":
                    shown["LayersSize"] = usage["TotalSize"]
            if kind == "build-cache":
                shown["BuilderSize"] = usage["TotalSize"]
        shown["Largest"] = usage_breakdown.cleanup_advice(found)
        return json_response(api_versions.USAGE.adapt_response(request, shown))

    async def _of(self, kind: str) -> tuple[dict[str, int], list[dict[str, Any]]]:
        match kind:
            case "image":
                return self._images()
            case "container":
                return await self._containers()
            case "volume":
                return await self._volumes()
            case _:
                return await self._cached()

    def _images(self) -> tuple[dict[str, int], list[dict[str, Any]]]:
        images = self._daemon.images
        found, layers = images.list(), images.layer_sizes()
        rows = image_summaries(self._daemon, found, layers)
        # In this response, the size of an image includes its compressed layers.
        for image, row in zip(found, rows, strict=True):
            row["Size"] = row["VirtualSize"] = sum(layers.get(id, 0) for id in set(image.layers))
        active = [image for image, row in zip(found, rows, strict=True) if row["Containers"]]
        needed = {layer for image in active for layer in image.layers}
        total = sum(layers.values())
        usage = {
            "ActiveCount": len(active),
            "TotalCount": len(found),
            "TotalSize": total,
            "Reclaimable": total - sum(layers.get(layer, 0) for layer in needed),
        }
        return usage, rows

    async def _containers(self) -> tuple[dict[str, int], list[dict[str, Any]]]:
        engine = self._daemon.engine
        rows = []
        for container in engine.list(all=True):
            with contextlib.suppress(NotFound):  # the container was removed meanwhile
                taken = await container_sizes(self._daemon, container)
                rows.append(engine.summary(container) | taken)
        return _sums(rows, [(row["SizeRw"], row["State"] in _ALIVE) for row in rows])

    async def _volumes(self) -> tuple[dict[str, int], list[dict[str, Any]]]:
        volumes = self._daemon.engine.volumes
        rows = []
        for volume in volumes.list():
            name = volume["Name"]
            with contextlib.suppress(NotFound):  # the volume was removed meanwhile
                used = {
                    "RefCount": len(volumes.container_ids(name)),
                    "Size": await volumes.size(name),
                }
                rows.append(volume | {"UsageData": used})
        data = [row["UsageData"] for row in rows]
        usage, _ = _sums(rows, [(one["Size"], bool(one["RefCount"])) for one in data])
        for row, one in zip(rows, data, strict=True):
            if volumes.is_protected(str(row["Name"])) and not one["RefCount"]:  # no prune takes it
                usage["Reclaimable"] -= max(one["Size"], 0)
        return usage, rows

    async def _cached(self) -> tuple[dict[str, int], list[dict[str, Any]]]:
        """Return the totals and the entries of the build cache.

        In the totals, an entry whose last layer is also in an image counts as 0 bytes.
        """
        found = await self._daemon.builds.cache_entries()
        taken = [(0 if one.shared else one.size, one.in_use) for one in found]
        return _sums([_cached(one) for one in found], taken)


def _consumers(kind: str, usage: dict[str, int], rows: list[dict[str, Any]]) -> list[DiskConsumer]:
    match kind:
        case "container":
            return [DiskConsumer("containers", row["SizeRw"], _name(row)) for row in rows]
        case "volume":
            sizes = [max(row["UsageData"]["Size"], 0) for row in rows]
            return [
                DiskConsumer("volumes", n, row["Name"]) for n, row in zip(sizes, rows, strict=True)
            ]
        case _:
            return [DiskConsumer("images" if kind == "image" else "builds", usage["TotalSize"])]


def _name(container: dict[str, Any]) -> str:
    return str(container["Names"][0]).lstrip("/")


def _logs(state_dir: Path, containers: list[dict[str, Any]]) -> list[DiskConsumer]:
    """Measure the log of each container. It blocks."""
    places = [(_name(row), state_dir / "containers" / row["Id"]) for row in containers]
    return [DiskConsumer("logs", usage_breakdown.log_size(at), name, at) for name, at in places]


def _log_usage(
    containers: list[dict[str, Any]], logs: list[DiskConsumer], verbose: bool
) -> dict[str, Any]:
    """Return the totals of the containers' logs, and with `verbose` each log, the largest first."""
    pairs = list(zip(containers, logs, strict=True))
    rows = [{"Id": row["Id"], "Name": log.name, "Size": log.size} for row, log in pairs]
    usage, _ = _sums(rows, [(log.size, row["State"] in _ALIVE) for row, log in pairs])
    return usage | ({"Items": sorted(rows, key=lambda row: -row["Size"])} if verbose else {})


def _cached(one: BuildCacheEntry) -> dict[str, Any]:
    created, used = (dt.datetime.fromtimestamp(t, dt.UTC) for t in (one.created, one.used))
    return {
        "ID": one.key,
        "Type": one.kind,
        "Description": one.told,
        "InUse": one.in_use,
        "Shared": one.shared,
        "Size": one.size,
        "CreatedAt": to_builtins(created),
        "LastUsedAt": to_builtins(used),
        "UsageCount": one.uses,
    }


def _sums(
    rows: list[dict[str, Any]], taken: Iterable[tuple[int, bool]]
) -> tuple[dict[str, int], list[dict[str, Any]]]:
    """Return the totals of `rows`, the objects of one kind, and `rows` itself.

    `taken` has two values for each object: its size in bytes (-1: unknown), and whether it is in
    use.
    """
    known = [(max(size, 0), active) for size, active in taken]
    usage = {
        "ActiveCount": sum(active for _, active in known),
        "TotalCount": len(rows),
        "TotalSize": sum(size for size, _ in known),
        "Reclaimable": sum(size for size, active in known if not active),
    }
    return usage, rows
