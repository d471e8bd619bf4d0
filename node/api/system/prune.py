"""Routes that remove unused objects.

What an unfinished task of this node needs is not unused, even if the task does not run yet.

If nothing was removed, the response has null instead of an empty list, except for volumes. Docker's
daemon does the same.
"""

import contextlib
import datetime as dt
from collections.abc import Sequence
from typing import Any

from aiohttp import web

from common.docker.list_filters import check_filter_names, has_label, id_matches, parse_bool
from common.errors import Conflict, Forbidden, Invalid, NotFound, Unavailable
from node.api.cluster.leader_routing import route_to_leader
from node.api.cluster.services import leading_manager
from node.api.server import api_versions, params
from node.api.server.daemon_interface import Backend
from node.api.server.params import Filters
from node.api.server.route import Route, json_response
from node.listeners.leader_proxy import FORWARDED_HEADER
from worker.builder.build_service import BuildCacheEntry
from worker.engine.model.container import BUILD
from worker.images.store.image import Image
from worker.volumes.api_json import ANONYMOUS, status_warnings

# Parameter with the names of the local networks that the client's manager has removed. There is a
# limit, because a URL cannot be longer than 8 kB.
_REMOVED, _REMOVED_MAX = "removed", 100
_AT_REST = ("created", "exited", "dead")


class PruneRoutes:
    def __init__(self, daemon: Backend) -> None:
        self._daemon = daemon
        self._prune_overlays = route_to_leader(daemon, self._overlays)

    def routes(self) -> list[Route]:
        return [
            Route("POST", "/containers/prune", self.containers),
            Route("POST", "/images/prune", self.images),
            Route("POST", "/volumes/prune", self.volumes),
            Route("POST", "/networks/prune", self.networks),
            Route("POST", "/build/prune", self.build_cache),
        ]

    async def containers(self, request: web.Request) -> web.StreamResponse:
        engine, wanted = self._daemon.engine, _filters(request, "until", "label", "label!")
        until = _until(wanted, self._daemon.clock.now())
        gone, freed, needs = [], 0, self._daemon.task_references()
        for container in engine.list(all=True):
            is_busy = container.owner == BUILD or container.restarted_by_user
            if is_busy or needs.has_task(container.task_id):
                continue
            old = until is None or container.record.created_at < until
            labels = container.config.labels or {}
            if container.state not in _AT_REST or not old or not _labelled(labels, wanted):
                continue
            # Skip a container that was removed or started meanwhile.
            with contextlib.suppress(NotFound, Conflict):
                size = await engine.files.writable_layer_size(container.id)
                await engine.remove(container.id)
                gone.append(container.id)
                freed += size
        self._publish_event("container", freed)
        return json_response({"ContainersDeleted": gone or None, "SpaceReclaimed": freed})

    def _publish_event(self, kind: str, freed: int = 0) -> None:
        self._daemon.engine.events.publish(kind, "prune", "", {"reclaimed": str(freed)})

    async def images(self, request: web.Request) -> web.StreamResponse:
        """Remove unused images without a tag, and with `dangling=false` also those with tags."""
        images = self._daemon.images
        wanted = _filters(request, "dangling", "until", "label", "label!")
        until = _until(wanted, self._daemon.clock.now())
        dangling = _flag(wanted, "dangling", default=True)
        before, gone = images.layer_sizes(), []
        found = [
            image
            for image in images.list()
            if until is None or image.created < until
            if _labelled(image.config.labels or {}, wanted)
        ]
        for image in found:
            if image.repo_tags and not dangling and not self._is_used(image):
                gone += await self._remove(image)
        # The remaining multi-platform tags still refer to these untagged images.
        needed = await images.multi_platform_image_ids()
        for image in found:
            if not image.repo_tags and image.id not in needed and not self._is_used(image):
                gone += await self._remove(image)
        # Layers that the build cache uses stay until the build cache is pruned.
        freed = sum(size for layer, size in before.items() if not images.has_layer(layer))
        self._publish_event("image", freed)
        return json_response({"ImagesDeleted": gone or None, "SpaceReclaimed": freed})

    def _is_used(self, image: Image) -> bool:
        if self._daemon.engine.references.image_users(image.id):
            return True
        for ref in self._daemon.task_references().images:
            with contextlib.suppress(NotFound, Invalid, Conflict):  # it is not pulled yet
                if self._daemon.images.get(ref).id == image.id:
                    return True
        return False

    async def _remove(self, image: Image) -> list[dict[str, str]]:
        def users(image_id: str) -> Sequence[str]:
            # The store calls this with its lock, so no tag can come between check and removal.
            if set(self._daemon.images.get(image_id).repo_tags) - set(image.repo_tags):
                raise Conflict(f"image {image_id} has got a new tag")
            return self._daemon.engine.references.image_users(image_id)

        try:
            return await self._daemon.images.remove(image.id, force=True, in_use=users)
        except (NotFound, Conflict):  # the image was removed, tagged or used meanwhile
            return []

    async def volumes(self, request: web.Request) -> web.StreamResponse:
        """Remove unused anonymous volumes, and with `all` also those with names.

        For clients older than API 1.42, `all` is always set. A volume with a damaged record stays,
        because its labels are unknown. So does one that a service counts on: `VolumesKept`, which
        Docker lacks, has their names.
        """
        volumes, is_old = (
            self._daemon.engine.volumes,
            api_versions.client_version(request) < (1, 42),
        )
        wanted = _filters(request, "label", "label!", *(() if is_old else ("all",)))
        every = is_old or _flag(wanted, "all", default=False)
        unused = [
            volume["Name"]
            for volume in volumes.list()
            if not volumes.container_ids(volume["Name"]) and not status_warnings([volume])
            # Without its options, the name would mean an empty directory at its next use.
            if not volume.get("Options")
            if every or ANONYMOUS in (volume["Labels"] or {})
            if _labelled(volume["Labels"] or {}, wanted)
        ]
        gone, freed = [], 0
        for name in (name for name in unused if not volumes.is_protected(name)):
            # Skip a volume that was removed or used meanwhile.
            with contextlib.suppress(NotFound, Conflict):
                size = await volumes.size(name)
                if name in self._daemon.task_references().volumes:
                    continue
                await volumes.prune(name)
                gone.append(name)
                freed += max(size, 0)
        self._publish_event("volume", freed)
        answer: dict[str, object] = {"VolumesDeleted": gone, "SpaceReclaimed": freed}
        if stay := [name for name in unused if volumes.is_protected(name)]:
            answer["VolumesKept"] = stay
        return json_response(answer)

    async def networks(self, request: web.Request) -> web.StreamResponse:
        """Remove the unused networks of this node, and on a manager also those of the cluster.

        If the cluster has no leader, its networks stay. This is no error, because `system prune`
        must continue and free space on the disk, which may be why there is no leader.

        The response lists the removed networks. On a manager, it lists at most `_REMOVED_MAX`
        networks of this node.
        """
        wanted = _filters(request, "until", "label", "label!")
        if FORWARDED_HEADER in request.headers:
            return await self._prune_overlays(request)
        gone = await self._local_networks(wanted)
        if self._daemon.manager is None:
            return json_response({"NetworksDeleted": gone or None})
        # The client gets the leader's answer as it is. So the leader adds these names to its own.
        url = request.rel_url.update_query({_REMOVED: gone[:_REMOVED_MAX]})
        try:
            return await self._prune_overlays(request.clone(rel_url=url))
        except Unavailable:
            return json_response({"NetworksDeleted": gone or None})

    async def _local_networks(self, wanted: Filters) -> list[str]:
        networks, until = self._daemon.networks, _until(wanted, self._daemon.clock.now())
        gone = []
        for network in networks.local.all():
            old = until is None or network.created < until
            is_needed = network.id in self._daemon.task_references().networks
            if old and not is_needed and _labelled(network.labels, wanted):
                with contextlib.suppress(NotFound, Forbidden):  # skip a network in use
                    await networks.remove(network.id)
                    gone.append(network.name)
        self._publish_event("network")
        return gone

    async def _overlays(self, request: web.Request) -> web.StreamResponse:
        networks, wanted = leading_manager(self._daemon).api.networks, params.filters(request)
        until = _until(wanted, self._daemon.clock.now())
        gone = request.query.getall(_REMOVED, [])
        for network in networks.list():
            old = until is None or network.created_at < until
            if network.spec.ingress or not old or not _labelled(network.spec.labels, wanted):
                continue
            # Skip a network that is in use.
            with contextlib.suppress(NotFound, Conflict, Forbidden, Invalid):
                await networks.remove(network.id)
                gone.append(network.spec.name)
        return json_response({"NetworksDeleted": gone or None})

    async def build_cache(self, request: web.Request) -> web.StreamResponse:
        """Remove entries of the build cache that no build or container uses.

        Without `all`, cache mounts stay, and so do build results whose layer is in an image. If the
        client sets a size to keep, such as `keep-storage`, entries are removed until the cache has
        at most this size; those of the last builds go last.
        """
        params.reject_unsupported(request, "min-free-space")
        names = (
            "until",
            "unused-for",
            "id",
            "type",
            "inuse",
            "shared",
            "private",
            "label",
            "label!",
        )
        wanted, every = _filters(request, *names), params.flag(request, "all")
        if "until" in wanted and "unused-for" in wanted:
            raise Invalid("unused-for is the earlier name of the filter until: give one of them")
        times = {"until": wanted.get("until") or wanted.get("unused-for", [])}
        until = _until(times, self._daemon.clock.now())
        bounds = ("reserved-space", "keep-storage", "max-used-space")
        keep = max(params.number(request, name) or 0 for name in bounds)

        def chosen(one: BuildCacheEntry) -> bool:
            so = {"inuse": one.in_use, "shared": one.shared, "private": not one.shared}
            return (
                _labelled({}, wanted)  # build results have no labels
                and (every or one.is_dangling)
                and (until is None or one.used < until.timestamp())
                and any(id_matches(text, one.key) for text in wanted.get("id", [one.key]))
                and one.kind in wanted.get("type", [one.kind])
                and all(_flag(wanted, name, default=value) == value for name, value in so.items())
            )

        gone, freed = await self._daemon.builds.prune_cache(chosen, keep)
        self._publish_event("builder", freed)
        return json_response({"CachesDeleted": gone or None, "SpaceReclaimed": freed})


def _filters(request: web.Request, *known: str) -> Filters:
    wanted = params.filters(request)
    check_filter_names(wanted, known)
    return wanted


def _flag(wanted: Filters, name: str, default: bool) -> bool:
    values = {parse_bool(name, value) for value in wanted.get(name, ())}
    if len(values) > 1:
        raise Invalid(f"invalid filter {name!r}: give true or false, not both")
    return values.pop() if values else default


def _until(wanted: Filters, now: dt.datetime) -> dt.datetime | None:
    values = wanted.get("until", [])
    if len(values) > 1:
        raise Invalid("more than one until filter specified")
    return params.parse_filter_time(values[0], now) if values else None


def _labelled(labels: dict[str, str], wanted: dict[str, Any]) -> bool:
    """Whether `labels` has all labels of the filter `label`, and none of `label!`."""
    return all(has_label(labels, text) for text in wanted.get("label", ())) and not any(
        has_label(labels, text) for text in wanted.get("label!", ())
    )
