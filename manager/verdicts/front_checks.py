"""Probes new tasks through their fronts, and switches traffic back to the old ones on errors.

See `manager/orchestrator/front_trials.py`. All trials of a stack switch together, because one page
may need several of its services. A new leader finds them in the store, and counts the rounds anew.
"""

import asyncio
import dataclasses
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import partial
from typing import Protocol

from msgspec.structs import replace

from common.model import routes
from common.model.node import Node
from common.model.service import Service
from common.model.task import Task, TaskState
from common.probes import http_probe
from common.protocol.timeouts import ANSWER_S, CONNECT_S
from common.readiness_verdict import VerdictState
from common.reason_codes import Reason
from common.waiting import wait_for_event
from manager.orchestrator import front_trials, update
from manager.orchestrator.front_trials import Trial
from manager.orchestrator.reconcile_state import Slot, TaskPlan, should_run
from manager.routes.monitor import RouteMonitor
from manager.routes.probes import loop_time
from manager.routes.status import RouteStatus, sample_services
from manager.specs import defaults
from manager.specs.outdated_tasks import is_task_outdated
from manager.store.store import Store, Tx, View
from manager.store.watch import WatchLagged
from manager.verdicts import front_changes, front_proofs, front_rounds, fronts
from manager.verdicts.front_connections import FrontConnections, Sighting
from manager.verdicts.front_proofs import OldProof, Proof, Receivers, Step
from manager.verdicts.front_rounds import FailedRound

# Pages are probed at this interval until the nodes have switched traffic to the new tasks.
_SWITCH_S = 0.2
# If a probe takes this long, traffic returns to the old tasks. That leaves two of the five seconds
# within which it has to be back.
_SILENCE_S = 3.0
# After this time, a round starts only the probes that it needs, so a slow page gets fewer.
_PROOFS_S = 5.0
# Pages are probed at this interval while a new task starts.
_WATCH_S = 2.0
# One failure of a front's new task can be from before the switch to the old tasks.
_FRONT_FAILURES_MAX = 2


class EndpointTables(Protocol):
    """See `manager/dispatcher/delayed_stops.py`."""

    async def wait_until_applied(
        self, tasks: Collection[Task], node_ids: Collection[str], timeout_s: float
    ) -> None: ...


@dataclasses.dataclass(slots=True)
class _Trials:
    """The trials of one stack, in one state of the store."""

    by_new_task: dict[str, Trial] = dataclasses.field(default_factory=dict)
    # This includes the fronts of tasks that are still starting.
    fronts: dict[str, Service] = dataclasses.field(default_factory=dict)
    # This is the number of slots of the largest service.
    slots: int = 1
    monitor_s: float = 0  # the longest `update_config.monitor`
    holds_up_slots: bool = False  # other old tasks get no successor until these trials end

    @property
    def service_ids(self) -> set[str]:
        return {trial.new.service_id for trial in self.by_new_task.values()}


class FrontChecks:
    """Runs on the leader, with one check for each stack that has trials or is about to."""

    def __init__(
        self,
        store: Store,
        monitor: RouteMonitor,
        tables: EndpointTables,
        connections: FrontConnections,
    ) -> None:
        self._store = store
        self._create_check = partial(_StackCheck, store, monitor, tables, connections)
        self._checks: dict[str, _StackCheck] = {}

    async def run(self) -> None:
        with self._store.watch(kinds=frozenset({Task})) as watcher:
            async with asyncio.TaskGroup() as group:
                changed: Iterable[object] = self._store.view().all(Task)
                while True:
                    self._wake_checks(group, changed)
                    await watcher.wait()
                    try:
                        changed = [event.object for event in watcher.take_events()]
                    except WatchLagged:
                        changed = self._store.view().all(Task)

    def _wake_checks(self, group: asyncio.TaskGroup, changed: Iterable[object]) -> None:
        view = self._store.view()
        for task in changed:
            if not (isinstance(task, Task) and _may_need_check(view, task)):
                continue
            if task.stack not in self._checks:
                self._checks[task.stack] = self._create_check(task.stack)
                group.create_task(self._check(task.stack))
            if task.is_standby:
                self._checks[task.stack].has_news.set()

    async def _check(self, stack: str) -> None:
        await self._checks[stack].run()
        del self._checks[stack]


class _StackCheck:
    def __init__(
        self,
        store: Store,
        monitor: RouteMonitor,
        tables: EndpointTables,
        connections: FrontConnections,
        stack: str,
    ) -> None:
        self.has_news = asyncio.Event()
        self._store = store
        self._monitor = monitor
        self._tables = tables
        self._connections = connections
        self._stack = stack
        self._rounds: list[FailedRound] = []
        self._tried: set[str] = set()  # the new tasks that these rounds are about
        # These pages had already failed before any of these tasks got a request.
        self._failed_before: set[str] = set()
        self._front_due_since: float | None = None  # set while a front has yet to change
        self._front_failures = 0  # how often its new task has failed with the new ones behind it

    async def run(self) -> None:
        """Return when the stack has no trials, and no task starts that will have one."""
        while True:
            self.has_news.clear()
            trials = self._read()
            if trials.by_new_task:
                await self._run_round(trials)
            elif not trials.fronts:
                return
            elif not await wait_for_event(self.has_news, _WATCH_S):
                self._monitor.start_probes(self._store.view(), self._pages(trials))

    def _read(self) -> _Trials:
        return _read_trials(self._store.view(), self._stack)

    def _pages(self, trials: _Trials) -> list[RouteStatus]:
        return [
            page
            for page in sample_services(self._store.view(), trials.fronts.values())
            if page.check != routes.CHECK_OFF
            if self._monitor.has_worked(page.service_id, page.name) is not False
        ]

    async def _run_round(self, trials: _Trials) -> None:
        self._note_new_tasks(trials)
        find_node = partial(self._store.view().get, Node)
        if not all(
            front_trials.is_working(new, find_node) for _, new in trials.by_new_task.values()
        ):
            self._rounds.clear()  # a lost node says nothing about the release
            await self._write(_use_old)
            await self._pause(_WATCH_S)
            return
        is_front_due = self._note_front_change(trials)
        if is_front_due and self._rounds:
            await self._let_front_start(trials)
            if trials.holds_up_slots and self._front_failures >= _FRONT_FAILURES_MAX:
                # It fails with both, and may pass only when the other old tasks are gone, too.
                await self._write(_accept, self._tried)
                return
        failed = await self._ask_new_tasks(trials)
        if not failed:
            await self._write(_accept, self._tried)
            return
        failed_with_old = {page.name for page in await self._ask_old_tasks(failed, trials)}
        regressions = [page for page in failed if page.name not in failed_with_old]
        self._failed_before &= failed_with_old
        page = (regressions or failed)[0]
        is_early = is_front_due or _is_early(self._store.view(), self._stack, trials)
        self._rounds.append(FailedRound(loop_time(), page.status, bool(regressions), is_early))
        verdict = front_rounds.judge(
            self._rounds, trials.monitor_s, holds_up_slots=trials.holds_up_slots
        )
        match verdict:
            case VerdictState.FAILED:
                await self._write(partial(_reject, page), self._tried)
            case VerdictState.UNVERIFIED:
                self._excuse(failed, trials)
                await self._write(_accept, self._tried)
            case _:
                await self._pause(front_rounds.pause_s(self._rounds))

    def _note_new_tasks(self, trials: _Trials) -> None:
        if self._tried.isdisjoint(trials.by_new_task):
            results = self._monitor.pages.results
            failing = {name for name, result in results.items() if result.failures}
            # After the first slot, the tasks of this release may be the cause.
            self._failed_before = failing & self._failed_before if self._tried else failing
        if not self._tried.issuperset(trials.by_new_task):
            self._rounds.clear()  # each task gets the whole time to warm up
        self._tried = set(trials.by_new_task)

    def _note_front_change(self, trials: _Trials) -> bool:
        """Return whether the verdict has to wait for the change of a front."""
        if not front_changes.is_under_way(self._store.view(), trials.service_ids):
            if self._front_due_since is not None:
                self._rounds.clear()  # they were about the old front
            self._front_due_since, self._front_failures = None, 0
            return False
        if self._front_due_since is None:
            self._front_due_since = loop_time()
        return loop_time() - self._front_due_since < front_changes.LIMIT_S

    async def _let_front_start(self, trials: _Trials) -> None:
        """Give the new tasks to a front that does not get ready with the old ones."""
        is_unreached = self._rounds[-1].status in front_changes.UNREACHED

        def fails() -> bool:
            return front_changes.fails_its_check(self._store.view(), trials.fronts)

        if fails():
            await self._use_new_while(trials, fails, _SILENCE_S)
            self._front_failures += is_unreached and fails()
        elif is_unreached:  # as after a change of the port, which the old front cannot follow
            await self._use_new_while(
                trials,
                lambda: front_changes.awaits_health(self._store.view(), trials.fronts),
                http_probe.WARM_UP_S,
            )

    async def _use_new_while(
        self, trials: _Trials, condition: Callable[[], bool], limit_s: float
    ) -> None:
        deadline = loop_time() + limit_s
        pages = self._pages(trials)
        while condition() and loop_time() < deadline:
            await self._write(_use_new)
            await asyncio.sleep(_SWITCH_S)
            if pages:  # once: the new front's checks have left it a connection to an old task
                await self._connections.close_kept(pages, trials.service_ids, watches=False)
                pages = []

    async def _ask_new_tasks(self, trials: _Trials) -> list[RouteStatus]:
        """Return the pages that fail.

        Good answers count only once the nodes have switched. A bad one counts at once, because
        visitors get it, too.
        """
        pages = self._pages(trials)
        if not pages:
            return []
        await self._write(_use_new)
        failed = await self._watch_switch(pages, trials) or await self._prove(pages, trials)
        self._connections.stop_watching(pages)
        return failed

    async def _watch_switch(
        self, pages: Sequence[RouteStatus], trials: _Trials
    ) -> list[RouteStatus]:
        async def prepare_nodes() -> None:
            await self._wait_for_nodes(http_probe.WARM_UP_S)
            await self._connections.look(pages, trials.service_ids, ANSWER_S)

        began = loop_time()
        async with asyncio.TaskGroup() as group:
            switch = group.create_task(prepare_nodes())
            await asyncio.wait([switch], timeout=_SWITCH_S)
            while not switch.done():
                self._monitor.start_probes(self._store.view(), pages)
                await asyncio.wait([switch], timeout=_SWITCH_S)
                results = filter(None, (self._monitor.pages.results.get(p.name) for p in pages))
                if failed := [r.value for r in results if r.failures and r.sent_at >= began]:
                    switch.cancel()
                    return failed
        return []

    async def _prove(self, pages: Sequence[RouteStatus], trials: _Trials) -> list[RouteStatus]:
        """Probe until the new tasks have answered, or nothing more can make the fronts ask them."""
        proof = Proof(trials.by_new_task.values(), trials.slots)
        began = loop_time()
        while True:
            failed, is_silent = await self._probe(pages)
            timeout_s = CONNECT_S if failed else ANSWER_S
            seen = await self._connections.look(pages, trials.service_ids, timeout_s)
            receivers = filter(None, (self._store.view().get(Task, id) for id in seen.task_ids))
            is_late = is_silent or loop_time() - began >= _PROOFS_S
            step = proof.note(list(receivers), has_failed=bool(failed), is_late=is_late)
            if step is not Step.END and is_silent:
                await self._write(_use_new)
                await self._wait_for_nodes(ANSWER_S)
            if step is Step.RECONNECT:
                closing = self._connections.close_kept(pages, trials.service_ids, watches=True)
                step = proof.note_closing(has_closed=await closing)
            if step is Step.END:
                self._note_gaps(proof, is_seen=seen.is_complete)
                return failed

    def _note_gaps(self, proof: Proof, *, is_seen: bool) -> None:
        view = self._store.view()
        gaps = self._monitor.front_gaps
        for id in [id for id in gaps if view.get(Task, id) is None]:
            del gaps[id]
        gaps |= dict.fromkeys(proof.reached, "")
        for task in proof.missed():
            gaps.setdefault(task.id, front_proofs.describe_gap(view, task, is_seen=is_seen))

    async def _ask_old_tasks(
        self, pages: Sequence[RouteStatus], trials: _Trials
    ) -> list[RouteStatus]:
        """Bring the visitors back to the old tasks, and return the pages that still fail."""
        await self._write(_use_old)
        await self._wait_for_nodes(ANSWER_S)
        is_shared = _has_release_outside_trials(self._store.view(), trials)
        # A sighting does not say for which page a task was asked.
        groups = [[page] for page in pages] if is_shared else [list(pages)]
        deadline = loop_time() + _PROOFS_S
        failed = []
        for group in groups:
            proof = OldProof(trials.slots, is_shared=is_shared)
            failed += await self._prove_old(proof, group, trials, deadline)
        self._connections.stop_watching(pages)
        return failed

    async def _prove_old(
        self, proof: OldProof, pages: Sequence[RouteStatus], trials: _Trials, deadline: float
    ) -> list[RouteStatus]:
        reconnect = partial(self._connections.close_kept, pages, trials.service_ids, watches=True)
        can_reconnect = await reconnect()
        while True:
            failed, is_silent = await self._probe(pages)
            seen = await self._connections.look(pages, trials.service_ids, CONNECT_S)
            is_late = is_silent or loop_time() >= deadline
            step = proof.note(failed, _receivers(self._store.view(), seen), is_late=is_late)
            if step is Step.END:
                return proof.failed_pages()
            if step is Step.RECONNECT and can_reconnect:
                can_reconnect = await reconnect()

    async def _probe(self, pages: Sequence[RouteStatus]) -> tuple[list[RouteStatus], bool]:
        """Return the pages that fail, and whether a silence has sent visitors to the old tasks."""
        async with asyncio.TaskGroup() as group:
            probe = group.create_task(self._monitor.probe(self._store.view(), pages, loop_time()))
            _, is_silent = await asyncio.wait([probe], timeout=_SILENCE_S)
            if is_silent:  # the request keeps its connection, so a slow page can still pass
                await self._write(_use_old)
        # An unreachable front or proxy shows neither that a task is broken, nor that it works.
        answers = (page for page in probe.result() if page.answer or self._rounds)
        return [page for page in answers if not page.is_working], bool(is_silent)

    async def _wait_for_nodes(self, timeout_s: float) -> None:
        """Wait until the nodes of the fronts know which tasks are on standby."""
        trials = self._read()
        node_ids = {
            task.node_id
            for front_id in trials.fronts
            for task in self._store.view().find(Task, service_id=front_id)
            if task.status.is_up
        }
        tasks = [task for trial in trials.by_new_task.values() for task in trial]
        await self._tables.wait_until_applied(tasks, node_ids, timeout_s)

    async def _write(
        self, change: Callable[[Trial], Trial], only: Collection[str] | None = None
    ) -> None:
        """Change the trials that are still open, or `only` those of some new tasks."""

        def changes(view: View) -> Iterator[Trial]:
            for task_id, trial in _read_trials(view, self._stack).by_new_task.items():
                if (only is None or task_id in only) and (changed := change(trial)) != trial:
                    yield changed

        def write_batch(tx: Tx) -> None:
            for trial in changes(tx):
                tx.put(trial.old)
                tx.put(trial.new)
                if tx.is_full:
                    break

        while any(changes(self._store.view())):
            await self._store.update(write_batch)

    async def _pause(self, seconds: float) -> None:
        """Wait, unless another trial begins: its new task has visitors."""
        deadline = loop_time() + seconds
        while self._tried.issuperset(self._read().by_new_task):
            self.has_news.clear()
            if not await wait_for_event(self.has_news, deadline - loop_time()):
                return

    def _excuse(self, failed: Iterable[RouteStatus], trials: _Trials) -> None:
        """Keep pages from failing the deployment if nothing in it can have broken them."""
        view = self._store.view()
        # These change only after the new tasks have had requests.
        later = {other.id for other in front_changes.followers(view, trials.service_ids)}
        others = (other for other in _other_services(view, trials) if other.id not in later)
        steps = (fronts.running_step(view, other) for other in others)
        if not any(step and step.is_changed and not step.is_one_time for step in steps):
            for page in failed:
                if page.name in self._failed_before:
                    self._monitor.mark_failed_before(page)


def _may_need_check(view: View, task: Task) -> bool:
    if task.is_standby:
        return should_run(task)
    if task.status.state is not TaskState.STARTING or not task.stack:
        return False
    service = view.get(Service, task.service_id)
    return bool(service and update.is_in_progress(service) and fronts.find_fronts(view, service))


def _read_trials(view: View, stack: str) -> _Trials:
    trials = _Trials()
    for service in view.find(Service, stack=stack):
        slots = TaskPlan(filter(should_run, view.find(Task, service_id=service.id))).slots()
        has_pair = False
        for slot in slots.values():
            pair = front_trials.find_pair(service, slot, partial(view.get, Node))
            if pair is None or pair.new.front_error or pair.new.status.state < TaskState.STARTING:
                continue
            has_pair = True
            if front_trials.is_on_trial(slot):
                trials.by_new_task[pair.new.id] = pair
                trials.slots = max(trials.slots, len(slots))
        if has_pair:
            trials.fronts |= {front.id: front for front in fronts.find_fronts(view, service)}
            monitor = defaults.update_rules(service.spec.update_config).monitor
            trials.monitor_s = max(trials.monitor_s, monitor.total_seconds())
            trials.holds_up_slots |= any(
                _awaits_its_turn(view, service, slot) for slot in slots.values()
            )
    return trials


def _awaits_its_turn(view: View, service: Service, slot: Slot) -> bool:
    return all(
        is_task_outdated(service, task, view.get(Node, task.node_id)) for task in slot.active
    )


def _has_release_outside_trials(view: View, trials: _Trials) -> bool:
    return any(
        should_run(task) and not task.is_standby and _has_current_spec(view, task)
        for id in trials.service_ids
        for task in view.find(Task, service_id=id)
    )


def _receivers(view: View, seen: Sighting) -> Receivers:
    tasks = filter(None, (view.get(Task, id) for id in seen.task_ids))
    are_new = [_has_current_spec(view, task) for task in tasks]
    return Receivers(not all(are_new), any(are_new), seen.is_complete)


def _has_current_spec(view: View, task: Task) -> bool:
    service = view.get(Service, task.service_id)
    return service is not None and not is_task_outdated(service, task, view.get(Node, task.node_id))


def _other_services(view: View, trials: _Trials) -> list[Service]:
    """Return the services that the pages need, apart from those on trial."""
    on_trial = trials.service_ids
    return [
        service
        for front in trials.fronts.values()
        for service in fronts.with_dependencies(view, front)
        if service.id not in on_trial
    ]


def _is_early(view: View, stack: str, trials: _Trials) -> bool:
    """Whether the new tasks are still booting, or may need something that is under way."""
    return (
        any(new.status.reason is Reason.BOOTING for _, new in trials.by_new_task.values())
        or _is_job_running(view, stack)
        or _is_other_update_starting(view, trials)
    )


def _is_job_running(view: View, stack: str) -> bool:
    return any(
        task.status.state.on_node
        for service in view.find(Service, stack=stack)
        if (step := fronts.running_step(view, service)) and step.is_one_time
        for task in filter(should_run, view.find(Task, service_id=service.id))
    )


def _is_other_update_starting(view: View, trials: _Trials) -> bool:
    return any(
        should_run(task) and task.status.state.on_node and task.status.state < TaskState.RUNNING
        for service in filter(update.is_in_progress, _other_services(view, trials))
        for task in view.find(Task, service_id=service.id)
    )


def _use_new(trial: Trial) -> Trial:
    return Trial(replace(trial.old, is_standby=True), replace(trial.new, is_standby=False))


def _use_old(trial: Trial) -> Trial:
    return Trial(replace(trial.old, is_standby=False), replace(trial.new, is_standby=True))


def _accept(trial: Trial) -> Trial:
    if not trial.new.status.is_up:  # the good answer may have come from the old task
        return trial
    old = replace(trial.old, is_standby=False, desired_state=TaskState.SHUTDOWN)
    return Trial(old, replace(trial.new, is_standby=False))


def _reject(page: RouteStatus, trial: Trial) -> Trial:
    error = (
        f"route {page.name} of {page.service} fails with the new task: {page.result_text}, so the "
        f"visitors are back at the old one; {page.if_intended(has_stack=True)}"
    )
    if trial.new.awaited_ports and not trial.new.status.listening_ports:
        error += "; if it waits for a lock of the old task, set update_config.order to stop-first"
    old, new = _use_old(trial)
    return Trial(old, replace(new, front_error=error))
