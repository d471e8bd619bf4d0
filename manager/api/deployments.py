"""Starts, lists and rolls back the deployments of stacks.

A request is first rehearsed as a whole on a copy of the store, with the rights of its sender. So an
error in a service that is written later is found before anything changes.
"""

import contextlib
import datetime as dt
import functools
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from common.apart import calculate
from common.clock import Clock
from common.errors import Conflict, Invalid, NotFound, ShoalError
from common.ids import Ids
from common.model import project_mounts
from common.model.access import ALL_STACKS, AccessRole, Caller
from common.model.audit import clipped
from common.model.base import Model
from common.model.caller import acting_as, current_caller, restricted_caller
from common.model.cluster import Cluster
from common.model.deployment import (
    FAILED,
    OVERTAKEN,
    RUNNING,
    SUCCEEDED,
    Deployment,
    DeploymentRequest,
    Request,
    RollbackRequest,
    Step,
)
from common.model.service import Service
from common.model.stack import StackPart, StackSpec
from common.model.task import Task
from common.releases import is_older
from common.verdict import State
from manager.access import shares
from manager.access.judge import judge
from manager.api import admission, deployment_steps, service_warnings, stack_inputs
from manager.api.stacks import Outcome, Stacks, remove_part
from manager.audit.changes import record_changes
from manager.deployments import contents, history, leftovers, order, scale
from manager.deployments.contents import Contents
from manager.deployments.shown import ShownDeployment, shown
from manager.routes import proxy_service
from manager.specs import pull_credentials
from manager.specs.node_release import check_managers
from manager.specs.stacks import of_stack
from manager.store.change import PROVISIONAL
from manager.store.store import Store, Tx, View
from manager.verdicts import progress
from manager.verdicts.setbacks import Failure

NOTES_MAX = 200
ID_MAX = 64  # characters in the id of a request, or the digest of a note
_AS_FOUND = "as found before the first deployment"


class History(Model, frozen=True, kw_only=True):
    """The deployments of a stack, newest first, and what others have changed since the last one."""

    deployments: tuple[ShownDeployment, ...]
    changes: tuple[StackPart, ...]
    rollback_to: int
    enabled: bool  # False: not all managers can store deployments yet
    takes_project_files: bool = False


class Started(Model, frozen=True, kw_only=True):
    """The answer to a request. If nothing differs, `deployment` can be an earlier one."""

    deployment: ShownDeployment
    parts: Outcome
    warnings: tuple[str, ...]


class _Begun(NamedTuple):
    deployment: Deployment
    parts: Outcome
    wanted: View | None  # the state after the deployment; None for a repeated request


class Deployments:
    def __init__(self, *, store: Store, ids: Ids, clock: Clock, stacks: Stacks) -> None:
        self._store = store
        self._ids = ids
        self._clock = clock
        self._stacks = stacks

    async def history(self, stack: str) -> History:
        view, now = self._store.view(), self._clock.now()
        found = history.of(view, stack)
        with acting_as(None):  # an admin may have given the stack a network of others
            whole = self._store.view()

        def read() -> History:
            back = history.last_good(found)
            return History(
                deployments=tuple(shown(view, one, now) for one in found),
                changes=tuple(contents.changes_since(whole, found[0])) if found else (),
                rollback_to=back.number if back is not None else 0,
                enabled=history.is_kept(view),
                takes_project_files=not any(
                    is_older(one.release, project_mounts.RELEASE) for one in view.all(Cluster)
                ),
            )

        return await calculate(sum(len(one.packed) for one in found) // 8, read)

    async def get(self, stack: str, number: int) -> ShownDeployment:
        """Return one deployment. Raises NotFound."""
        view = self._store.view()
        for one in view.find(Deployment, stack=stack):
            if one.number == number:
                return await self._shown(view, one)
        raise NotFound(f"deployment {number} of stack {stack} not found")

    def absence_warnings(self, services: Collection[str]) -> tuple[str, ...]:
        """Name the nodes that these services have to do without."""
        return tuple(progress.absence_warnings(self._store.view(), services))

    async def _shown(self, view: View, deployment: Deployment) -> ShownDeployment:
        tasks = sum(view.count(Task, service_id=step.service_id) + 1 for step in deployment.steps)
        return await calculate(10 * tasks, lambda: shown(view, deployment, self._clock.now()))

    def prepared(self, spec: StackSpec) -> StackSpec:
        """Return `spec` as it is deployed. Raises the errors of `Stacks.prepared`."""
        spec = self._stacks.prepared(spec)
        return replace(spec, services=admission.admit_deployment(spec.services))

    async def deploy(self, request: DeploymentRequest) -> Started:
        """Start a deployment. Raises the errors of `Stacks.deploy`; nothing has changed then."""
        _check(request)
        spec = await self._stacks.calculated(request.stack, self.prepared)
        with stack_inputs.with_rights_of_author(spec):
            return await self._start(spec, request, lambda tx: self._begin(tx, spec, request))

    async def roll_back(self, stack: str, request: RollbackRequest) -> Started:
        """Start a deployment with the specs of an earlier one. Raises the errors of `deploy`."""
        _check(request)
        write = functools.partial(self._roll_back, stack=stack, request=request)
        view, spec = self._store.view(), StackSpec(name=stack)
        with contextlib.suppress(ShoalError):  # `spec` only tells how much work it is
            target = history.target(history.of(view, stack), stack, request.to)
            spec = contents.for_rollback(view, target)
        return await self._start(spec, request, write)

    def plan(self, tx: Tx, spec: StackSpec, *, prune: bool) -> Outcome:
        """Make all changes of a deployment at once, for a dry run."""
        spec = scale.with_current(tx, spec, scale.kept(tx, spec.name, scale.unnumbered(spec)))
        parts = self._rehearse(tx, spec, prune=prune)
        if any(part.action != "keep" for part in parts):
            for part in parts:
                if (part.kind, part.action) == ("service", "keep"):
                    deployment_steps.repeat_run(tx, tx.find(Service, name=part.name)[0], tx.now)
        return parts

    def rollback_plan(self, tx: Tx, stack: str, to: int) -> Outcome:
        """Make all changes of a rollback at once, for a dry run."""
        return self._restore(tx, history.target(history.of(tx, stack), stack, to))

    async def _start(
        self, spec: StackSpec, request: Request, begin: Callable[[Tx], _Begun]
    ) -> Started:
        def write(tx: Tx) -> _Begun:
            check_managers(tx, history.RELEASE, "deployments of stacks")
            earlier = history.of(tx, spec.name)
            for one in earlier if request.request_id else ():
                if one.request_id == request.request_id:
                    return _Begun(one, contents.of(one).parts, None)
            _check_turn(earlier, spec.name, request.after)
            return begin(tx)

        deployment, parts, wanted = await self._stacks.commit(write, spec)

        def warnings() -> tuple[str, ...]:
            if wanted is None:
                return self.absence_warnings([step.name for step in deployment.steps])
            view = self._store.shown(wanted)
            services = (one for s in deployment.steps for one in view.find(Service, name=s.name))
            found = (text for one in services for text in service_warnings.warnings(view, one))
            return (*found, *scale.warnings(contents.of(deployment)))

        return Started(
            deployment=await self._shown(self._store.view(), deployment),
            parts=parts,
            warnings=await calculate(50 * len(deployment.steps), warnings),
        )

    def _roll_back(self, tx: Tx, stack: str, request: RollbackRequest) -> _Begun:
        target = history.target(history.of(tx, stack), stack, request.to)
        spec = self.prepared(contents.for_rollback(tx, target))
        _free_proxy_ports(tx, spec)
        asked = DeploymentRequest(
            message=request.message or target.message,
            request_id=request.request_id,
            author=request.author,
            notes=target.notes,
        )
        return self._begin(tx, spec, asked, target)

    def _restore(self, tx: Tx, target: Deployment) -> Outcome:
        spec = self.prepared(contents.for_rollback(tx, target))
        _free_proxy_ports(tx, spec)
        keep = scale.kept(tx, spec.name, scale.unnumbered_in(contents.of(target)))
        parts = self._rehearse(tx, scale.with_current(tx, spec, keep), prune=True)
        for service in of_stack(tx, target.stack, Service):
            deployment_steps.skip_run(tx, service)
        return parts

    def _rehearse(self, copy: Tx, spec: StackSpec, *, prune: bool) -> Outcome:
        """Write a whole stack to a copy of the store, in place of its running deployment."""
        for one in copy.find(Deployment, stack=spec.name):
            if one.state == RUNNING:
                copy.put(replace(one, state=OVERTAKEN))
        return self._stacks.write(copy, spec, prune=prune)

    def _begin(
        self, tx: Tx, spec: StackSpec, request: DeploymentRequest, target: Deployment | None = None
    ) -> _Begun:
        """`target` is the deployment to which a rollback goes."""
        rollback_to = target.number if target else 0
        unnumbered = scale.unnumbered_in(contents.of(target)) if target else scale.unnumbered(spec)
        keep_scale = scale.kept(tx, spec.name, unnumbered)
        spec = scale.with_current(tx, spec, keep_scale)
        now, name = self._clock.now(), spec.name
        # Before the rehearsal, which has to keep the secrets and configs for a rollback, too.
        earlier = history.of(tx, name) or self._as_found(tx, name, now)
        wanted = _copy(tx)
        parts = self._rehearse(wanted, spec, prune=request.prune)
        if (caller := restricted_caller()) is not None:
            shares.check(tx, wanted, wanted.events, caller)
        _judge(tx, wanted)
        if target is None:  # a rollback has specs that were authorized
            stack_inputs.check_untrusted(tx, wanted, spec)
        if request.rollback_on_failure:
            self._check_way_back(wanted, earlier)
        stack = contents.with_asked_scale(contents.copy_of(wanted, name), spec)
        unpruned = {one.name for one in stack.services} - {one.name for one in spec.services}
        unnumbered += scale.kept(tx, name, sorted(unpruned))
        latest = next(iter(earlier), None)
        if latest is not None and (kept := _as_wanted(tx, latest, stack, parts, now)):
            if kept.state == SUCCEEDED:  # credentials and the compose file can still be new
                parts = self._stacks.write(tx, spec, prune=request.prune)
                same = replace(contents.of(kept), stack=stack, unnumbered=unnumbered)
                if same != contents.of(kept):  # for a rollback to it
                    kept = tx.put(replace(kept, packed=contents.pack(same)))
            else:
                kept = deployment_steps.give_credentials(tx, kept, spec)
                goes_back = kept.rollback_on_failure or request.rollback_on_failure
                kept = tx.put(replace(kept, rollback_on_failure=goes_back))
            return _Begun(kept, parts, wanted)
        steps = deployment_steps.planned(tx, spec, stack, parts, latest, runs=not rollback_to)
        deployment = replace(
            self._new(name, 1 if latest is None else latest.number + 1, stack, steps),
            message=clipped(request.message),
            request_id=request.request_id,
            notes=request.notes,
            rollback_on_failure=request.rollback_on_failure,
            rollback_to=rollback_to,
        )
        if latest is not None and latest.state == RUNNING:
            why = Failure(f"deployment {deployment.number} was started meanwhile")
            _end(tx, latest, OVERTAKEN, why, now)
        # The services of this deployment get new versions of secrets and configs with their specs.
        spared = {part.id for part in parts if part.kind == "service"}
        spared |= {step.service_id for step in steps}
        self._stacks.write_shared(tx, spec, spared)
        first = [step.name for step in steps if not step.awaits]
        wish = Contents(
            stack=stack,
            parts=parts,
            author=clipped(request.author),
            unnumbered=unnumbered,
            keep_scale=keep_scale,
        )
        deployment = deployment_steps.apply(tx, self._ids, deployment, wish, first, now)
        self._stacks.write_source(tx, spec)
        parts = deployment_steps.with_stored_ids(tx, parts)
        changes = tuple(part for part in parts if part.action != "keep")
        deployment = tx.put(_with_contents(tx, deployment, replace(wish, parts=changes)))
        for old in history.expired(history.of(tx, name)):
            tx.delete(Deployment, old.id)
        return _Begun(deployment, parts, wanted)

    def _new(self, name: str, number: int, stack: StackSpec, steps: Sequence[Step]) -> Deployment:
        caller = current_caller()
        return Deployment(
            id=self._ids.new(),
            stack=name,
            number=number,
            state=RUNNING,
            steps=tuple(steps),
            images=tuple(dict.fromkeys(map(contents.image_of, stack.services))),
            by=clipped(caller.name) if caller is not None else "",
            via=caller.via if caller is not None else "",
            limited_to=None if caller is None or caller.is_admin else caller.stacks,
        )

    def _as_found(self, tx: Tx, name: str, now: dt.datetime) -> list[Deployment]:
        """Store a working stack without deployments, so that its first one can be rolled back."""
        services = of_stack(tx, name, Service)
        steps = [deployment_steps.as_it_is(service, now) for service in services]
        if not steps or not all(progress.of_step(tx, step, now).is_ready for step in steps):
            return []
        stack = contents.copy_of(tx, name)
        found = replace(self._new(name, 1, stack, steps), by="", via="", message=_AS_FOUND)
        found = _with_contents(tx, found, Contents(stack=stack))
        return [_end(tx, found, SUCCEEDED, Failure(""), now)]

    def _check_way_back(self, wanted: Tx, earlier: Sequence[Deployment]) -> None:
        """Raise the error that a rollback by the sender would have after this deployment."""
        for target in history.good(earlier)[:1]:
            back = _copy(wanted)
            try:
                self._restore(back, target)
                _judge(wanted, back)
            except ShoalError as error:
                error.args = (f"no rollback to deployment {target.number} is possible: {error}",)
                raise

    # What the deployer needs

    def go_on(self, tx: Tx, deployment: Deployment, names: Sequence[str]) -> None:
        wish, now = contents.of(deployment), self._clock.now()

        def write(tx: Tx) -> None:
            tx.put(deployment_steps.apply(tx, self._ids, deployment, wish, names, now))

        _write_for(deployment, tx, write)

    def finish(self, tx: Tx, deployment: Deployment, state: str, failure: Failure) -> None:
        ended = _end(tx, deployment, state, failure, self._clock.now())
        if state == FAILED:
            leftovers.cancel_waiting(tx, ended)
        if state != FAILED or not deployment.rollback_on_failure:
            return

        def write(tx: Tx) -> None:
            back = self._roll_back(tx, ended.stack, RollbackRequest()).deployment
            tx.put(replace(ended, rolled_back_by=back.number))

        try:
            _write_for(deployment, tx, write)
        except ShoalError as error:
            tx.put(replace(ended, error=f"{ended.error}; it was not rolled back: {error}"))


def _check(request: Request) -> None:
    notes = request.notes if isinstance(request, DeploymentRequest) else ()
    if len(notes) > NOTES_MAX or any(len(text) > ID_MAX for text in (request.request_id, *notes)):
        raise Invalid(
            f"RequestID or Notes is too long: at most {NOTES_MAX} notes, and {ID_MAX} characters "
            "in each text"
        )


def _check_turn(earlier: Sequence[Deployment], stack: str, after: int | None) -> None:
    if after is None or after == (earlier[0].number if earlier else 0):
        return
    what = f"stack {stack} was removed"
    if earlier:
        latest = earlier[0]
        by, message = latest.by and f" by {latest.by}", latest.message and f" ({latest.message})"
        what = f"deployment {latest.number}{message} of stack {stack} was made{by}"
    raise Conflict(
        f"{what} since this one began, so nothing was changed; if yours should run, deploy again"
    )


def _free_proxy_ports(tx: Tx, spec: StackSpec) -> None:
    """Remove the proxy if a rollback to `spec` needs its ports, and nothing is lost with it."""
    proxy = proxy_service.find(tx) if any(map(order.has_proxy_port, spec.services)) else None
    if proxy is not None and proxy_service.is_spare(tx, proxy, leaving=spec.name):
        remove_part(tx, proxy)


def _copy(tx: Tx) -> Tx:
    return Tx(tx.fork(), tx.version, tx.now, PROVISIONAL)


def _judge(before: Tx, after: Tx) -> None:
    if (caller := restricted_caller()) is not None:
        judge(before, after, after.events, caller)


def _write_for(deployment: Deployment, tx: Tx, write: Callable[[Tx], None]) -> None:
    """Make all changes of `write` or none, with the name and rights of the deployment's sender.

    They are judged again, because a name in a stored spec can mean another object by now.
    """
    stacks = deployment.limited_to
    author = Caller(
        name=deployment.by,
        via=deployment.via,
        role=AccessRole.ADMIN if stacks is None else AccessRole.DEPLOY,
        stacks=(ALL_STACKS,) if stacks is None else stacks,
    )
    with acting_as(author):
        write(trial := _copy(tx))
        _judge(tx, trial)
        write(tx)
    record_changes(tx, author)


def _as_wanted(
    view: View, latest: Deployment, stack: StackSpec, parts: Outcome, now: dt.datetime
) -> Deployment | None:
    """Return `latest` if it has deployed `stack`, and all of it runs; or if it is deploying it."""
    changed = [part for part in parts if part.action != "keep"]
    if latest.state == RUNNING:  # a repeated command must not interrupt its own migration
        wish = contents.of(latest)
        leaving = {part.id for part in wish.parts if part.action == "remove"}  # with the last step
        is_same = _sorted(wish.stack) == _sorted(stack) and all(
            part.kind == "service" or part.id in leaving for part in changed
        )
        return latest if is_same and not any(contents.changes_since(view, latest)) else None
    if changed or latest.verdict is not State.READY or any(contents.changes_since(view, latest)):
        return None
    services = of_stack(view, latest.stack, Service)
    is_running = all(deployment_steps.is_in_order(view, service, now) for service in services)
    return latest if is_running else None


def _sorted(stack: StackSpec) -> StackSpec:
    """Sort by name. In a copy, new objects are in the order of a rehearsal's random ids."""
    return replace(
        stack,
        networks=tuple(sorted(stack.networks, key=lambda one: one.name)),
        secrets=tuple(sorted(stack.secrets, key=lambda one: one.name)),
        configs=tuple(sorted(stack.configs, key=lambda one: one.name)),
    )


def _with_contents(view: View, deployment: Deployment, wish: Contents) -> Deployment:
    names: Collection[str] = {one.name for one in (*wish.stack.secrets, *wish.stack.configs)}
    files = (one.id for one in contents.files_of(view, deployment.stack) if one.spec.name in names)
    return replace(deployment, packed=contents.pack(wish), files=tuple(files))


def _end(
    tx: Tx, deployment: Deployment, state: str, failure: Failure, now: dt.datetime
) -> Deployment:
    specs = {spec.name: spec.task_template for spec in contents.of(deployment).stack.services}

    def ended(step: Step) -> Step:
        found = progress.of_step(tx, step, now)
        service = tx.get(Service, step.service_id)
        auth = pull_credentials.found(service, specs[step.name]) if service else None
        return replace(step, status=found.text, is_ready=found.is_ready, auth=auth)

    return tx.put(
        replace(
            deployment,
            state=state,
            steps=tuple(map(ended, deployment.steps)),
            finished_at=now,
            error=failure.text,
            failed_task=failure.task.id if failure.task is not None else "",
        )
    )
