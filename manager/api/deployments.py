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

from common.clock import Clock
from common.cpu_offload import run_cpu_bound
from common.errors import Conflict, Invalid, NotFound, ShoalError
from common.ids import IdGenerator
from common.model import project_mounts
from common.model.access_control import ALL_STACKS, AccessRole, Caller
from common.model.audit import sanitize_audit_text
from common.model.base import Model
from common.model.caller_context import acting_as, current_caller, non_admin_caller
from common.model.cluster import Cluster
from common.model.deployment import (
    FAILED,
    OVERTAKEN,
    RUNNING,
    SUCCEEDED,
    Deployment,
    DeploymentOptions,
    DeploymentRequest,
    DeploymentStep,
    Loss,
    RollbackRequest,
)
from common.model.service import Service
from common.model.stack import StackObjectChange, StackSpec
from common.model.task import Task
from common.readiness_verdict import VerdictState
from common.release_versions import is_older
from common.version import VERSION
from manager.access import quotas
from manager.access.authorization import authorize_changes
from manager.api import admission, deployment_steps, service_warnings, stack_variables
from manager.api.stacks import StackChanges, Stacks, remove_stack_object
from manager.audit.change_recorder import record_changes
from manager.deployments import (
    contents,
    failure_cleanup,
    file_conflicts,
    history,
    losses,
    replica_counts,
    service_order,
    unfinished_starts,
    variable_losses,
    version_changes,
)
from manager.deployments.contents import DeploymentContents
from manager.deployments.describe import DeploymentInfo, describe_deployment
from manager.deployments.overtaking import overtaken_reason
from manager.queries import pull_credentials
from manager.queries.stacks import stack_objects
from manager.routes import proxy_service
from manager.store.change import PROVISIONAL
from manager.store.node_version_checks import check_manager_releases
from manager.store.store import Store, Tx, View
from manager.verdicts import progress
from manager.verdicts.failure_tracker import RolloutFailure

NOTES_MAX = 200
ID_MAX = 64  # characters in the id of a request, or the digest of a note
_AS_FOUND = "as found before the first deployment"


class DeploymentHistory(Model, frozen=True, kw_only=True):
    """The deployments of a stack, newest first, and what others have changed since the last one."""

    deployments: tuple[DeploymentInfo, ...]
    changes: tuple[StackObjectChange, ...]
    rollback_to: int
    enabled: bool  # False: not all managers can store deployments yet
    takes_project_files: bool = False
    checks_losses: bool = False
    release: str = ""  # as which the cluster works
    without_images: tuple[int, ...] = ()  # only on request: no node has their built images


class DeployResponse(Model, frozen=True, kw_only=True):
    """The answer to a request. If nothing differs, `deployment` can be an earlier one."""

    deployment: DeploymentInfo
    parts: StackChanges
    warnings: tuple[str, ...]


class _StartResult(NamedTuple):
    deployment: Deployment
    parts: StackChanges
    wanted: View | None  # the state after the deployment; None for a repeated request


class Deployments:
    def __init__(self, *, store: Store, ids: IdGenerator, clock: Clock, stacks: Stacks) -> None:
        self._store = store
        self._ids = ids
        self._clock = clock
        self._stacks = stacks

    async def history(self, stack: str) -> DeploymentHistory:
        view, now = self._store.view(), self._clock.now()
        found = history.list_deployments(view, stack)
        with acting_as(None):  # an admin may have given the stack a network of others
            whole = self._store.view()

        def read() -> DeploymentHistory:
            back = history.last_successful(found)
            return DeploymentHistory(
                deployments=tuple(describe_deployment(view, one, now) for one in found),
                changes=tuple(contents.drift_since(whole, found[0])) if found else (),
                rollback_to=back.number if back is not None else 0,
                enabled=history.is_enabled(view),
                takes_project_files=not any(
                    is_older(one.release, project_mounts.RELEASE) for one in view.all(Cluster)
                ),
                checks_losses=True,
                release=next((cluster.release for cluster in whole.all(Cluster)), VERSION),
            )

        return await run_cpu_bound(sum(len(one.packed) for one in found) // 8, read)

    async def get(self, stack: str, number: int) -> DeploymentInfo:
        """Return one deployment. Raises NotFound."""
        view = self._store.view()
        for one in view.find(Deployment, stack=stack):
            if one.number == number:
                return await self._describe(view, one)
        raise NotFound(f"deployment {number} of stack {stack} not found")

    def absent_node_warnings(self, services: Collection[str]) -> tuple[str, ...]:
        """Name the nodes that these services have to do without."""
        return tuple(progress.absent_node_warnings(self._store.view(), services))

    def ignored_check_warnings(self, services: Collection[str]) -> list[str]:
        """Name those of these services that run without their image's health check."""
        return progress.ignored_check_warnings(self._store.view(), services)

    async def _describe(self, view: View, deployment: Deployment) -> DeploymentInfo:
        tasks = sum(view.count(Task, service_id=step.service_id) + 1 for step in deployment.steps)
        return await run_cpu_bound(
            10 * tasks, lambda: describe_deployment(view, deployment, self._clock.now())
        )

    def prepare_spec(self, spec: StackSpec) -> StackSpec:
        """Return `spec` as it is deployed. Raises the errors of `Stacks.prepare_spec`."""
        spec = self._stacks.prepare_spec(spec)
        return replace(spec, services=admission.admit_deployment(spec.services))

    async def deploy(self, request: DeploymentRequest) -> DeployResponse:
        """Start a deployment. Raises the errors of `Stacks.deploy`; nothing has changed then."""
        _check(request)
        spec = await self._stacks.in_thread_if_large(request.stack, self.prepare_spec)

        def begin(tx: Tx) -> _StartResult:
            review = self._review(tx, spec, request)
            started = self._begin(tx, review.spec, request, untrusted=_untrusted(spec))
            # Checked last: --accept-losses cannot fix a validation or permission error.
            losses.check_accepted(review.losses, request.accepted_losses)
            return started

        with stack_variables.impersonate_author(spec):
            return await self._start(spec, request, begin)

    async def deploy_at_once(self, spec: StackSpec, *, prune: bool) -> StackChanges:
        """Write the prepared `spec` without an order or a history, if that loses nothing."""

        def write(tx: Tx) -> StackChanges:
            review = losses.review_deployment(tx, spec, prune=prune)
            if review.losses:  # validate and authorize first: --accept-losses cannot fix those
                self._stacks.write_objects(trial := _copy(tx), review.spec, prune=prune)
                _judge(tx, trial)
                losses.check_accepted(review.losses, accepted=())
            return self._stacks.write_objects(tx, review.spec, prune=prune)

        return await self._stacks.commit(write, spec)

    async def list_losses(self, request: DeploymentRequest) -> list[Loss]:
        """Return what a deployment would lose. Raises the errors of `prepare_spec`."""
        view = self._store.view()
        return await self._stacks.in_thread_if_large(
            request.stack, lambda spec: self._review(view, self.prepare_spec(spec), request).losses
        )

    def images_by_deployment(self, stack: str) -> dict[int, set[str]]:
        """Return the images that a rollback to each number would need, and no service has now."""
        view = self._store.view()
        specs = (service.spec.task_template.container_spec for service in view.all(Service))
        current = {spec.image for spec in specs if spec is not None}
        return {
            deployment.number: set(deployment.images) - current
            for deployment in history.list_deployments(view, stack)
        }

    def rollback_number(self, stack: str, request: RollbackRequest) -> int:
        """Return the number to which a rollback goes; 0 if the request is a repeated or bad one."""
        view = self._store.view()
        known = {deployment.request_id for deployment in history.list_deployments(view, stack)}
        if not request.request_id or request.request_id not in known:
            with contextlib.suppress(Invalid):  # the rollback itself reports it
                return _rollback_target(view, stack, request).number
        return 0

    async def list_rollback_losses(self, stack: str, request: RollbackRequest) -> list[Loss]:
        """Return what a rollback would lose. Raises the errors of `roll_back`."""
        view = self._store.view()
        target = _rollback_target(view, stack, request)
        return await self._stacks.in_thread_if_large(
            contents.unpack(target).stack,
            lambda _: self._review_rollback(view, target, request.stack).losses,
        )

    async def roll_back(self, stack: str, request: RollbackRequest) -> DeployResponse:
        """Start a deployment with the specs of an earlier one. Raises the errors of `deploy`."""
        _check(request)
        write = functools.partial(self._roll_back, stack=stack, request=request)
        view, spec = self._store.view(), StackSpec(name=stack)
        with contextlib.suppress(ShoalError):  # `spec` only tells how much work it is
            target = history.rollback_target(
                history.list_deployments(view, stack), stack, request.to
            )
            spec = contents.rollback_spec(view, target)
        with stack_variables.impersonate_author(request.stack or StackSpec()):
            return await self._start(spec, request, write)

    def dry_run(
        self, tx: Tx, spec: StackSpec, *, prune: bool, overwrite_env: bool = False
    ) -> StackChanges:
        """Make all changes of a deployment at once, for a dry run."""
        spec = losses.review_deployment(tx, spec, prune=prune, overwrite_env=overwrite_env).spec
        spec = replica_counts.with_current_replicas(
            tx,
            spec,
            replica_counts.services_keeping_scale(
                tx, spec.name, replica_counts.services_omitting_replicas(spec)
            ),
        )
        parts = self._rehearse(tx, spec, prune=prune)
        if any(part.action != "keep" for part in parts):
            for part in parts:
                if (part.kind, part.action) == ("service", "keep"):
                    deployment_steps.rerun_job(tx, tx.find(Service, name=part.name)[0], tx.now)
        return parts

    def dry_run_rollback(self, tx: Tx, stack: str, request: RollbackRequest) -> StackChanges:
        """Make all changes of a rollback at once, for a dry run."""
        return self._restore(tx, _rollback_target(tx, stack, request), request.stack)

    async def _start(
        self, spec: StackSpec, request: DeploymentOptions, begin: Callable[[Tx], _StartResult]
    ) -> DeployResponse:
        def write(tx: Tx) -> _StartResult:
            check_manager_releases(tx, history.RELEASE, "deployments of stacks")
            earlier = history.list_deployments(tx, spec.name)
            for one in earlier if request.request_id else ():
                if one.request_id == request.request_id:
                    return _StartResult(one, contents.unpack(one).parts, None)
            _check_turn(earlier, spec.name, request.after)
            return begin(tx)

        deployment, parts, wanted = await self._stacks.commit(write, spec)

        def warnings() -> tuple[str, ...]:
            if wanted is None:
                return self.absent_node_warnings([step.name for step in deployment.steps])
            view = self._store.visible_view(wanted)
            services = (one for s in deployment.steps for one in view.find(Service, name=s.name))
            found = (
                text
                for one in services
                for text in service_warnings.collect_deployment_warnings(view, one)
            )
            texts = [*found, *replica_counts.warnings(contents.unpack(deployment))]
            if deployment.state != RUNNING:  # a running one reports these at its end
                texts += file_conflicts.warnings(self._store.view(), spec.name)
            return tuple(texts)

        return DeployResponse(
            deployment=await self._describe(self._store.view(), deployment),
            parts=parts,
            warnings=await run_cpu_bound(50 * len(deployment.steps), warnings),
        )

    def _review(self, view: View, spec: StackSpec, request: DeploymentRequest) -> losses.Review:
        review = losses.review_deployment(
            view, spec, prune=request.prune, overwrite_env=request.overwrite_env
        )
        return self._with_stopped_starts(view, review, prune=request.prune)

    def _with_stopped_starts(
        self, view: View, review: losses.Review, *, prune: bool
    ) -> losses.Review:
        """Add a loss for each stateful service that would be stopped before it was healthy."""
        stopped = self._stopped_starts(view, review.spec, prune=prune)
        added = map(unfinished_starts.to_loss, stopped)
        return losses.Review(review.spec, [*review.losses, *dict.fromkeys(added)])

    def _stopped_starts(self, view: View, spec: StackSpec, *, prune: bool) -> list[Task]:
        """Return the tasks that a deployment of `spec` would stop while they set up their data."""
        starting = unfinished_starts.find(view, spec.name)
        if not starting:
            return []
        wanted = Tx(view.fork(), view.version, self._clock.now(), PROVISIONAL)
        try:
            self._rehearse(wanted, spec, prune=prune)
        except ShoalError:  # the deployment's own rehearsal will refuse it
            return []
        return [task for task in starting if unfinished_starts.is_stopped_in(wanted, task)]

    def _review_rollback(
        self, view: View, target: Deployment, changed: StackSpec | None
    ) -> losses.Review:
        """`changed` is the stack of `target` with other variables."""
        spec = contents.rollback_spec(view, target)
        if changed is not None:
            spec = contents.with_data_of(changed, spec)
            spec, _ = variable_losses.review_deployment(view, spec, overwrite=True)
        spec = self.prepare_spec(spec)
        version_changes.check(view, spec, {})
        review = losses.review_rollback(view, spec)
        return self._with_stopped_starts(view, review, prune=True)

    def _roll_back(
        self, tx: Tx, stack: str, request: RollbackRequest, *, is_automatic: bool = False
    ) -> _StartResult:
        """An automatic rollback needs no yes: the sender of the failed deployment has given it."""
        target = _rollback_target(tx, stack, request)
        spec, lost = self._review_rollback(tx, target, request.stack)
        _free_proxy_ports(tx, spec)
        if is_automatic and (stopped := self._stopped_starts(tx, spec, prune=True)):
            raise Conflict(
                f"that would stop {stopped[0].service_annotations.name}, which may be setting up "
                f"its data; to go back anyway: shoal stack rollback {stack}"
            )
        asked = DeploymentRequest(
            message=request.message or target.message,
            request_id=request.request_id,
            author=request.author,
            notes=target.notes,
        )
        # The specs of `target` were authorized, but not with other variables.
        started = self._begin(tx, spec, asked, target, untrusted=_untrusted(request.stack))
        if not is_automatic:
            losses.check_accepted(lost, request.accepted_losses)
        return started

    def _restore(
        self, tx: Tx, target: Deployment, changed: StackSpec | None = None
    ) -> StackChanges:
        spec = self._review_rollback(tx, target, changed).spec
        _free_proxy_ports(tx, spec)
        keep = replica_counts.services_keeping_scale(
            tx, spec.name, replica_counts.stored_unset_replicas(contents.unpack(target))
        )
        parts = self._rehearse(tx, replica_counts.with_current_replicas(tx, spec, keep), prune=True)
        for service in stack_objects(tx, target.stack, Service):
            deployment_steps.skip_job(tx, service)
        return parts

    def _rehearse(self, copy: Tx, spec: StackSpec, *, prune: bool) -> StackChanges:
        """Write a whole stack to a copy of the store, in place of its running deployment."""
        for one in copy.find(Deployment, stack=spec.name):
            if one.state == RUNNING:
                copy.put(replace(one, state=OVERTAKEN))
        return self._stacks.write_objects(copy, spec, prune=prune)

    def _begin(
        self,
        tx: Tx,
        spec: StackSpec,
        request: DeploymentRequest,
        target: Deployment | None = None,
        *,
        untrusted: Sequence[str],
    ) -> _StartResult:
        """Store a deployment of `spec`, and apply its first steps.

        `target` is the deployment to which a rollback goes. `untrusted` names the variables in
        `spec` that the role deploy has stored.
        """
        rollback_to = target.number if target else 0
        unnumbered = (
            replica_counts.stored_unset_replicas(contents.unpack(target))
            if target
            else replica_counts.services_omitting_replicas(spec)
        )
        keep_scale = replica_counts.services_keeping_scale(tx, spec.name, unnumbered)
        spec = replica_counts.with_current_replicas(tx, spec, keep_scale)
        now, name = self._clock.now(), spec.name
        # Before the rehearsal, which has to keep the secrets and configs for a rollback, too.
        earlier = history.list_deployments(tx, name) or self._as_found(tx, name, now)
        wanted = _copy(tx)
        parts = self._rehearse(wanted, spec, prune=request.prune)
        if (caller := non_admin_caller()) is not None:
            quotas.enforce(tx, wanted, wanted.events, caller)
        _judge(tx, wanted)
        stack_variables.check_untrusted_variables(tx, wanted, name, untrusted)
        if request.rollback_on_failure:
            self._check_way_back(wanted, earlier)
        stack = contents.omit_autoscaled_replicas(contents.snapshot_stack(wanted, name), spec)
        unpruned = {one.name for one in stack.services} - {one.name for one in spec.services}
        unnumbered += replica_counts.services_keeping_scale(tx, name, sorted(unpruned))
        latest = next(iter(earlier), None)
        if latest is not None and (kept := _as_wanted(tx, latest, stack, parts, now)):
            if kept.state == SUCCEEDED:  # credentials and the compose file can still be new
                parts = self._stacks.write_objects(tx, spec, prune=request.prune)
                same = replace(contents.unpack(kept), stack=stack, unnumbered=unnumbered)
                if same != contents.unpack(kept):  # for a rollback to it
                    kept = tx.put(replace(kept, packed=contents.pack(same)))
            else:
                kept = deployment_steps.apply_registry_auth(tx, kept, spec)
                goes_back = kept.rollback_on_failure or request.rollback_on_failure
                kept = tx.put(replace(kept, rollback_on_failure=goes_back))
            return _StartResult(kept, parts, wanted)
        steps = deployment_steps.plan_steps(tx, spec, stack, parts, latest, runs=not rollback_to)
        deployment = replace(
            self._new(name, 1 if latest is None else latest.number + 1, stack, steps),
            message=sanitize_audit_text(request.message),
            request_id=request.request_id,
            notes=request.notes,
            rollback_on_failure=request.rollback_on_failure,
            rollback_to=rollback_to,
        )
        if latest is not None and latest.state == RUNNING:
            why = RolloutFailure(overtaken_reason(earlier, deployment.number, stack))
            _end(tx, latest, OVERTAKEN, why, now)
        # The services of this deployment get new versions of secrets and configs with their specs.
        spared = {part.id for part in parts if part.kind == "service"}
        spared |= {step.service_id for step in steps}
        self._stacks.write_shared_objects(tx, spec, spared)
        first = [step.name for step in steps if not step.awaits]
        desired = DeploymentContents(
            stack=stack,
            parts=parts,
            author=sanitize_audit_text(request.author),
            unnumbered=unnumbered,
            keep_scale=keep_scale,
        )
        deployment = deployment_steps.apply_specs(tx, self._ids, deployment, desired, first, now)
        self._stacks.store_compose_file(tx, spec)
        parts = deployment_steps.with_stored_ids(tx, parts)
        changes = tuple(part for part in parts if part.action != "keep")
        deployment = tx.put(_with_contents(tx, deployment, replace(desired, parts=changes)))
        for old in history.expired_deployments(history.list_deployments(tx, name)):
            tx.delete(Deployment, old.id)
        return _StartResult(deployment, parts, wanted)

    def _new(
        self, name: str, number: int, stack: StackSpec, steps: Sequence[DeploymentStep]
    ) -> Deployment:
        caller = current_caller()
        return Deployment(
            id=self._ids.new(),
            stack=name,
            number=number,
            state=RUNNING,
            steps=tuple(steps),
            images=tuple(dict.fromkeys(map(contents.spec_image, stack.services))),
            by=sanitize_audit_text(caller.name) if caller is not None else "",
            via=caller.via if caller is not None else "",
            limited_to=None if caller is None or caller.is_admin else caller.stacks,
        )

    def _as_found(self, tx: Tx, name: str, now: dt.datetime) -> list[Deployment]:
        """Store a working stack without deployments, so that its first one can be rolled back."""
        services = stack_objects(tx, name, Service)
        steps = [deployment_steps.no_op_step(service, now) for service in services]
        if not steps or not all(
            progress.evaluate_deploy_step(tx, step, now).is_ready for step in steps
        ):
            return []
        stack = contents.snapshot_stack(tx, name)
        found = replace(self._new(name, 1, stack, steps), by="", via="", message=_AS_FOUND)
        found = _with_contents(tx, found, DeploymentContents(stack=stack))
        return [_end(tx, found, SUCCEEDED, RolloutFailure(""), now)]

    def _check_way_back(self, wanted: Tx, earlier: Sequence[Deployment]) -> None:
        """Raise the error that a rollback by the sender would have after this deployment."""
        for target in history.successful_deployments(earlier)[:1]:
            back = _copy(wanted)
            try:
                self._restore(back, target)
                _judge(wanted, back)
            except ShoalError as error:
                error.args = (f"no rollback to deployment {target.number} is possible: {error}",)
                raise

    # What the deployer needs

    def apply_steps(self, tx: Tx, deployment: Deployment, names: Sequence[str]) -> None:
        desired, now = contents.unpack(deployment), self._clock.now()

        def write(tx: Tx) -> None:
            tx.put(deployment_steps.apply_specs(tx, self._ids, deployment, desired, names, now))

        _write_for(deployment, tx, write)

    def finish(self, tx: Tx, deployment: Deployment, state: str, failure: RolloutFailure) -> None:
        ended = _end(tx, deployment, state, failure, self._clock.now())
        if state == FAILED:
            failure_cleanup.cancel_pending_work(tx, ended)
        if state != FAILED or not deployment.rollback_on_failure:
            return

        def write(tx: Tx) -> None:
            back = self._roll_back(tx, ended.stack, RollbackRequest(), is_automatic=True).deployment
            tx.put(replace(ended, rolled_back_by=back.number))

        try:
            _write_for(deployment, tx, write)
        except ShoalError as error:
            tx.put(replace(ended, error=f"{ended.error}; it was not rolled back: {error}"))


def _check(request: DeploymentOptions) -> None:
    notes = request.notes if isinstance(request, DeploymentRequest) else ()
    if len(notes) > NOTES_MAX or any(len(text) > ID_MAX for text in (request.request_id, *notes)):
        raise Invalid(
            f"RequestID or Notes is too long: at most {NOTES_MAX} notes, and {ID_MAX} characters "
            "in each text"
        )


def _rollback_target(view: View, stack: str, request: RollbackRequest) -> Deployment:
    return history.rollback_target(history.list_deployments(view, stack), stack, request.to)


def _untrusted(spec: StackSpec | None) -> tuple[str, ...]:
    return spec.inputs.untrusted if spec is not None and spec.inputs else ()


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
    proxy = (
        proxy_service.find(tx)
        if any(map(service_order.publishes_proxy_port, spec.services))
        else None
    )
    if proxy is not None and proxy_service.is_unused(tx, proxy, leaving=spec.name):
        remove_stack_object(tx, proxy)


def _copy(tx: Tx) -> Tx:
    return Tx(tx.fork(), tx.version, tx.now, PROVISIONAL)


def _judge(before: Tx, after: Tx) -> None:
    if (caller := non_admin_caller()) is not None:
        authorize_changes(before, after, after.events, caller)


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
    view: View, latest: Deployment, stack: StackSpec, parts: StackChanges, now: dt.datetime
) -> Deployment | None:
    """Return `latest` if it has deployed `stack`, and all of it runs; or if it is deploying it."""
    changed = [part for part in parts if part.action != "keep"]
    if latest.state == RUNNING:  # a repeated command must not interrupt its own migration
        desired = contents.unpack(latest)
        leaving = {
            part.id for part in desired.parts if part.action == "remove"
        }  # with the last step
        is_same = _sorted(desired.stack) == _sorted(stack) and all(
            part.kind == "service" or part.id in leaving for part in changed
        )
        return latest if is_same and not any(contents.drift_since(view, latest)) else None
    if (
        changed
        or latest.verdict is not VerdictState.READY
        or any(contents.drift_since(view, latest))
    ):
        return None
    services = stack_objects(view, latest.stack, Service)
    is_running = all(deployment_steps.is_converged(view, service, now) for service in services)
    return latest if is_running else None


def _sorted(stack: StackSpec) -> StackSpec:
    """Sort by name. In a copy, new objects are in the order of a rehearsal's random ids."""
    return replace(
        stack,
        networks=tuple(sorted(stack.networks, key=lambda one: one.name)),
        secrets=tuple(sorted(stack.secrets, key=lambda one: one.name)),
        configs=tuple(sorted(stack.configs, key=lambda one: one.name)),
    )


def _with_contents(view: View, deployment: Deployment, desired: DeploymentContents) -> Deployment:
    names: Collection[str] = {one.name for one in (*desired.stack.secrets, *desired.stack.configs)}
    files = (
        one.id
        for one in contents.secrets_and_configs(view, deployment.stack)
        if one.spec.name in names
    )
    return replace(deployment, packed=contents.pack(desired), files=tuple(files))


def _end(
    tx: Tx, deployment: Deployment, state: str, failure: RolloutFailure, now: dt.datetime
) -> Deployment:
    specs = {spec.name: spec.task_template for spec in contents.unpack(deployment).stack.services}

    def ended(step: DeploymentStep) -> DeploymentStep:
        found = progress.evaluate_deploy_step(tx, step, now)
        service = tx.get(Service, step.service_id)
        auth = pull_credentials.find(service, specs[step.name]) if service else None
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
