"""Lets storage plugins create, attach, detach and delete cluster volumes, while this manager leads.

The next step depends only on the stored volume (`controller_calls.py`), so a new leader continues
where the previous one stopped. Plugins expect only one call at a time for each volume. The results
of several calls are written together. Failed calls are repeated after a wait that doubles each
time, up to RETRY_MAX_S. Other calls do not have to wait for them.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from common.backoff import Backoff
from common.csi.client import PluginFailed
from common.errors import NotFound, ShoalError, describe_error
from common.model.node import Node
from common.model.volume import ClusterVolume
from manager.csi.controller_calls import (
    ControllerAction,
    ControllerCall,
    ControllerReply,
    apply_replies,
    batch_delay_s,
    pending_calls,
)
from manager.csi.csi_controller import Controller
from manager.csi.topology import topology_requirement
from manager.queries.cluster_volumes import plugin_secrets
from manager.store.store import Store, Tx

log = logging.getLogger(__name__)

RETRY_MIN_S = 0.1
RETRY_MAX_S = 600.0
# Maximum number of calls of the same kind that one plugin gets at the same time.
AT_ONCE = 32
ERROR_MAX = 1000  # maximum number of characters that are stored of a plugin's error


class _Retry(NamedTuple):
    """The time of the next attempt at a step, and how long to wait if this attempt fails."""

    at: float
    backoff: Backoff


def _first_try(now: float) -> _Retry:
    return _Retry(now, Backoff(RETRY_MIN_S, RETRY_MAX_S))


class Provisioner:
    """Calls the storage plugins for all cluster volumes."""

    def __init__(self, store: Store, controller: Controller) -> None:
        self._store = store
        self._controller = controller
        # Id of a volume with unfinished steps -> event that is set when the volume has changed.
        self._working: dict[str, asyncio.Event] = {}
        # (Plugin, action) -> limit for simultaneous calls. Each action has a separate limit, so
        # that calls that create volumes, and may take long, do not delay calls that attach volumes.
        self._places = defaultdict[tuple[str, ControllerAction], asyncio.Semaphore](
            lambda: asyncio.Semaphore(AT_ONCE)
        )

    async def run(self) -> None:
        """Call the plugins as needed for all volumes, until cancelled.

        Errors of the store end this method.
        """
        async with asyncio.TaskGroup() as group:
            await self._store.observe(ClusterVolume, lambda one: self._start_or_wake(one, group))

    def _start_or_wake(self, volume: ClusterVolume, group: asyncio.TaskGroup) -> None:
        if volume.id in self._working:
            self._working[volume.id].set()
        elif pending_calls(volume):
            news = self._working[volume.id] = asyncio.Event()
            group.create_task(self._work(volume.id, news, group), name="volume")

    async def _work(self, id: str, news: asyncio.Event, group: asyncio.TaskGroup) -> None:
        """Run all steps for one volume until nothing is left to do."""
        loop, tries = asyncio.get_running_loop(), dict[ControllerCall, _Retry]()
        asked = None
        while True:
            news.clear()
            volume = self._store.view().get(ClusterVolume, id)
            wanted = pending_calls(volume) if volume is not None else []
            if volume is None or not wanted:
                del self._working[id]
                return
            # If the user has changed the volume, try all steps again at once
            if (volume.spec, volume.pending_delete) != asked:
                asked, tries = (volume.spec, volume.pending_delete), {}
            tries = {step: tries.get(step) or _first_try(loop.time()) for step in wanted}
            wanted.sort(key=lambda each: tries[each].at)
            if tries[wanted[0]].at > loop.time():
                await _until(news, tries[wanted[0]].at)
                continue
            due = [step for step in wanted if tries[step].at <= loop.time()]
            for step in await self._do(volume, due, group):
                backoff = tries[step].backoff
                tries[step] = _Retry(loop.time() + backoff.next_delay_s(), backoff)

    async def _do(
        self, volume: ClusterVolume, due: Iterable[ControllerCall], group: asyncio.TaskGroup
    ) -> list[ControllerCall]:
        """Run the steps in `due` until it is time to write their results.

        Write the results, and return the failed steps.

        Errors of the store end this method.
        """
        loop, answers, failed = (
            asyncio.get_running_loop(),
            dict[ControllerCall, ControllerReply](),
            list[ControllerCall](),
        )
        write_at = loop.time() + batch_delay_s(volume)
        names = {each.node_id: each.plugin_node_id for each in volume.publish_status}
        for step in due:
            ask = self._ask(volume, step.action, names.get(step.node_id, ""))
            asking = group.create_task(ask, name="volume step")
            if answers:
                await asyncio.wait([asking], timeout=write_at - loop.time())
            # Write the results of finished steps now, because this step takes long.
            if answers and not asking.done():
                await self._write(volume.id, answers)
                answers = {}
            answers[step] = answer = await asking
            if answer.error:
                failed.append(step)
            if loop.time() >= write_at:
                break
        await self._write(volume.id, answers)
        return failed

    async def _ask(
        self, volume: ClusterVolume, action: ControllerAction, node: str
    ) -> ControllerReply:
        """Call the plugin for one step, and return its result or error.

        `node` is the plugin's id for the node.
        """
        try:
            async with self._places[volume.driver, action]:
                return await self._call(volume, action, node)
        except ShoalError as error:
            told = {"volume": volume.name, "step": action.value, "reason": str(error)}
            log.warning("a storage plugin could not complete a step for a volume", extra=told)
            # The user who reads this error may be on another machine.
            where = "on the leading manager: " if isinstance(error, NotFound) else ""
            is_final = isinstance(error, PluginFailed) and error.final
            text = f"{where}{describe_error(error)}"[:ERROR_MAX]
            return ControllerReply(error=text, is_final=is_final)

    async def _call(
        self, volume: ClusterVolume, action: ControllerAction, node: str
    ) -> ControllerReply:
        """Let the CSI plugin do `action` for `volume`, and return its answer. Raises ShoalError."""
        view = self._store.view()
        needs_all = action in (ControllerAction.CREATE, ControllerAction.PUBLISH)
        secrets = plugin_secrets(view, volume, complete=needs_all)
        match action:
            case ControllerAction.CREATE:
                places = topology_requirement(volume, view.find(Node))
                return ControllerReply(info=await self._controller.create(volume, secrets, places))
            case ControllerAction.PUBLISH:
                return ControllerReply(
                    context=await self._controller.publish(volume, node, secrets)
                )
            case ControllerAction.UNPUBLISH:
                await self._controller.unpublish(volume, node, secrets)
            case ControllerAction.DELETE:
                await self._controller.delete(volume, secrets)
        return ControllerReply()

    async def _write(self, id: str, answers: Mapping[ControllerCall, ControllerReply]) -> None:
        def write(tx: Tx) -> None:
            volume = tx.get(ClusterVolume, id)
            if volume is None:  # the user has removed the volume with --force
                return
            left = apply_replies(volume, answers)
            if left is None:
                tx.delete(ClusterVolume, id)
            else:
                tx.put(left)

        await self._store.update(write)


async def _until(news: asyncio.Event, at: float) -> None:
    try:
        async with asyncio.timeout_at(at):
            await news.wait()
    except TimeoutError:
        return
