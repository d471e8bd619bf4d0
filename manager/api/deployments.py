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
from common.model.stack_inputs import StackInputs
from common.model.task import Task
from common.readiness_verdict import VerdictState
from common.version import VERSION
from manager.access import quotas, reserved_names
from manager.access.authorization import authorize_changes
from manager.api import (
    admission,
    deployment_steps,
    legacy_bind_paths,
    service_warnings,
    stack_stop,
    stack_variables,
)
from manager.api.legacy_network_mode import keep_sidecars
from manager.api.stacks import (
    StackChanges,
    Stacks,
    put_service,
    remove_services,
    remove_stack_object,
)
from manager.audit.change_recorder import record_changes
from manager.deployments import (
    carried_steps,
    contents,
    data_losses,
    dependent_restarts,
    expiry,
    failure_cleanup,
    file_conflicts,
    history,
    left_out_services,
    losses,
    partial_rollbacks,
    pinned_versions,
    proven_specs,
    removed_stacks,
    repeated_specs,
    replica_counts,
    returning_stacks,
    service_order,
    unchecked_releases,
    untried_deployments,
    variable_losses,
    version_changes,
    volume_renewal,
)
from manager.deployments.contents import DeploymentContents, Sender
from manager.deployments.describe import DeploymentInfo, describe_deployment
from manager.deployments.losses import Proposal
from manager.deployments.overtaking import overtaken_reason
from manager.deployments.release_watcher import settle_blame
from manager.queries import plain_paths, pull_credentials
from manager.queries.stacks import stack_objects
from manager.routes import protection_warnings, proxy_service
from manager.store.change import PROVISIONAL
from manager.store.node_version_checks import cluster_supports, nodes_support
from manager.store.store import Store, Tx, View
from manager.verdicts import progress, task_waits
from manager.verdicts.failure_tracker import RolloutFailure
from manager.verdicts.rollout_evaluator import ProgressByService

NOTES_MAX = 200
ID_MAX = 64  # characters in the id of a request, or the digest of a note
_AS_FOUND = "as found before the first deployment"


class DeploymentHistory(Model, frozen=True, kw_only=True):
    """The deployments of a stack, newest first, and what others have changed since the last one."""

    deployments: tuple[DeploymentInfo, ...]
    changes: tuple[StackObjectChange, ...]
    rollback_to: int
    now: dt.datetime  # by the leader's clock
    # These two are always true. Commands up to release 0.5.0 read them.
    enabled: bool
    takes_project_files: bool = False
    checks_losses: bool = False
    release: str = ""  # as which the cluster works
    takes_outer_links: bool = False  # all nodes take links into other mounts
    advised_rollback_to: int = 0  # an earlier one, if `rollback_to` has failed after its release
    without_images: tuple[int, ...] = ()  # only on request: no node has their built images


class DeployResponse(Model, frozen=True, kw_only=True):
    """The answer to a request. If nothing differs, `deployment` can be an earlier one."""

    deployment: DeploymentInfo
    parts: StackChanges
    warnings: tuple[str, ...]


class DryRun(NamedTuple):
    """What a deployment or a rollback would change, and what it would lose."""

    parts: StackChanges
    losses: list[Loss]


class _Rehearsal(NamedTuple):
    """A deployment that was written to a copy of the store."""

    spec: StackSpec  # with the present numbers of replicas of the services in `keep_scale`
    wanted: Tx  # the copy
    parts: StackChanges
    stack: StackSpec  # all of the stack in `wanted`, as the history stores it
    unnumbered: tuple[str, ...]  # services for which the file has no number of replicas
    keep_scale: tuple[str, ...]


class _StartResult(NamedTuple):
    deployment: Deployment
    parts: StackChanges
    wanted: View  # the state after the deployment


class Deployments:
    def __init__(self, *, store: Store, ids: IdGenerator, clock: Clock, stacks: Stacks) -> None:
        self._store = store
        self._ids = ids
        self._clock = clock
        self._stacks = stacks

    async def history(self, stack: str) -> DeploymentHistory:
        view, now = self._store.view(), self._clock.now()
        found = history.list_readable(view, stack)
        with acting_as(None):  # an admin may have given the stack a network of others
            whole = self._store.view()

        def read() -> DeploymentHistory:
            back = history.last_successful(found)
            advised = history.last_unsuspected(found)
            return DeploymentHistory(
                deployments=tuple(describe_deployment(view, one, now) for one in found),
                changes=tuple(contents.drift_since(whole, found[0])) if found else (),
                rollback_to=back.number if back is not None else 0,
                advised_rollback_to=advised.number if advised is not None else 0,
                now=now,
                enabled=True,
                takes_project_files=True,
                checks_losses=True,
                release=next((cluster.release for cluster in whole.all(Cluster)), VERSION),
                takes_outer_links=nodes_support(whole, "outer_links"),
            )

        return await run_cpu_bound(sum(len(one.packed) for one in found) // 8, read)

    async def get(self, stack: str, number: int) -> DeploymentInfo:
        """Return one deployment. Raises NotFound."""
        view = self._store.view()
        for one in history.list_readable(view, stack):
            if one.number == number:
                return await self._describe(view, one)
        raise NotFound(f"deployment {number} of stack {stack} not found")

    def absent_node_warnings(self, services: Collection[str]) -> tuple[str, ...]:
        """Name the nodes that these services have to do without."""
        return tuple(progress.absent_node_warnings(self._store.view(), services))

    def ignored_check_warnings(self, services: Collection[str]) -> list[str]:
        """Name those of these services that run without their image's health check."""
        return progress.ignored_check_warnings(self._store.view(), services)

    def closed_port_warnings(self, services: Collection[str]) -> list[str]:
        """Name the ports at which these services have listened only before their update."""
        return list(task_waits.closed_port_warnings(self._store.view(), services))

    async def _describe(self, view: View, deployment: Deployment) -> DeploymentInfo:
        tasks = sum(view.count(Task, service_id=step.service_id) + 1 for step in deployment.steps)
        return await run_cpu_bound(
            10 * tasks, lambda: describe_deployment(view, deployment, self._clock.now())
        )

    def prepare(self, request: DeploymentRequest) -> Proposal:
        """Prepare the spec of a request. Raises Conflict, and as `Stacks.prepare_spec` does."""
        quotas.check_service_count(self._store.view(), request.stack)
        legacy_bind_paths.check_binds_keep_data(self._store.view(), request.stack)
        spec = self._prepare_spec(keep_sidecars(self._store.view(), request.stack))
        spec = repeated_specs.with_pinned_versions(self._store.view(), spec)
        return Proposal(replace(request, stack=spec))

    def prepare_at_once(self, spec: StackSpec) -> StackSpec:
        """Like `prepare`, for `deploy_at_once`."""
        legacy_bind_paths.check_binds_keep_data(self._store.view(), spec)
        return self._stacks.prepare_spec(keep_sidecars(self._store.view(), spec))

    async def prepare_rollback(self, stack: str, request: RollbackRequest) -> Proposal:
        """Like `prepare`, for the dry run of a rollback. Raises the errors of `roll_back`."""
        target = _rollback_target(self._store.view(), stack, request)
        with acting_as(None):  # as the transaction of a rollback sees it
            whole = self._store.view()
        return await self._stacks.in_thread_if_large(
            contents.unpack(target).stack, lambda _: self._prepare_rollback(whole, target, request)
        )

    def _prepare_spec(self, spec: StackSpec) -> StackSpec:
        spec = self._stacks.prepare_spec(spec)
        return replace(
            spec, services=admission.admit_deployment(spec.services, spec.left_out or ())
        )

    def _prepare_rollback(
        self,
        view: View,
        target: Deployment,
        request: RollbackRequest,
        *,
        is_automatic: bool = False,
    ) -> Proposal:
        spec = proven_specs.with_proven_specs(view, target, contents.rollback_spec(view, target))
        start = False
        if is_automatic:
            deployments = history.list_deployments(view, target.stack)
            returning_stacks.check_same_project(deployments[0], target)
            spec = partial_rollbacks.narrow(view, spec, deployments, target)
            start = any(step.starts for step in deployments[0].steps)
        spec = stack_variables.with_approvals(view, spec)
        if request.stack is not None:  # that of `target`, with other variables
            legacy_bind_paths.check_binds_keep_data(view, request.stack)
            spec = contents.with_data_of(request.stack, spec)
            spec, _ = variable_losses.review_deployment(view, spec, overwrite=True)
        spec = self._prepare_spec(spec)
        version_changes.check_rollback(view, spec)
        asked = DeploymentRequest(
            stack=spec,
            message=request.message or target.message,
            request_id=request.request_id,
            author=request.author,
            notes=target.notes,
            prune=spec.left_out is None,
            start=start,
        )
        return Proposal(asked, target, is_chosen=bool(request.to))

    def dry_run(self, tx: Tx, proposal: Proposal) -> DryRun:
        """Make all changes of a deployment or a rollback at once. `tx` is a copy of the store."""
        review = losses.review_proposal(tx, proposal)
        parts = self._write_at_once(tx, proposal, review.spec)
        parts = tuple(self._plan_renewal(tx, proposal, part) for part in parts)
        return DryRun(parts, review.losses(tx))

    def _plan_renewal(
        self, tx: Tx, proposal: Proposal, part: StackObjectChange
    ) -> StackObjectChange:
        """Replace the tasks of an unchanged service in a dry run, if it gets new volumes."""
        service = tx.get(Service, part.id) if part.action == "keep" else None
        if service is None:
            return part
        if proposal.target is not None:
            volumes = volume_renewal.left_by_rollback(tx, proposal.target.number, service)
        else:
            is_asked = part.name in proposal.request.renew_anon_volumes
            volumes = volume_renewal.renewable_volumes(service) if is_asked else ()
        if not volumes:
            return part
        put_service(tx, self._ids, service.spec, service, tx.now, None, force=True)
        change = f"{'earlier' if proposal.target else 'new'} anonymous volumes"
        return replace(part, action="update", changed=(change,), keys=None)

    def list_losses(self, proposal: Proposal) -> list[Loss]:
        """Return the losses of `dry_run` that the caller may see, without judging its rights."""
        view = self._store.view()
        review = losses.review_proposal(view, proposal)
        if review.starting:  # otherwise, a rehearsal can show no more
            wanted = Tx(view.fork(), view.version, self._clock.now(), PROVISIONAL)
            with contextlib.suppress(ShoalError):  # the request's own rehearsal will refuse it
                self._write_at_once(wanted, proposal, review.spec)
                return review.losses(wanted)
        return review.spec_losses

    async def deploy(self, proposal: Proposal) -> DeployResponse:
        """Start a deployment. Raises the errors of `Stacks.deploy`; nothing has changed then."""
        request = proposal.request
        spec = proposal.spec
        _check(request)

        def begin(tx: Tx) -> _StartResult:
            review = losses.review_proposal(tx, proposal)
            expires = expiry.after_deployment(tx, review.spec, request.expires, tx.now)
            started = self._begin(tx, review.spec, request, sent=spec.inputs)
            expiry.store_expiry(tx, spec.name, expires)
            # Checked last: --accept-losses cannot fix a validation or permission error.
            losses.check_accepted(review.losses(started.wanted), request.accepted_losses)
            return started

        with stack_variables.impersonate_author(spec):
            return await self._start(spec, request, begin)

    async def deploy_at_once(self, spec: StackSpec, *, prune: bool) -> StackChanges:
        """Write the prepared `spec` without an order or a history, if that loses nothing."""
        proposal = Proposal(DeploymentRequest(stack=spec, prune=prune))

        def write(tx: Tx) -> StackChanges:
            review = losses.review_proposal(tx, proposal)
            if review.spec_losses or review.starting:
                wanted = _copy(tx)
                self._stacks.write_objects(wanted, review.spec, prune=prune)
                _judge(tx, wanted)  # first, because --accept-losses cannot fix its errors
                losses.check_accepted(review.losses(wanted), accepted=())
            return self._stacks.write_objects(tx, review.spec, prune=prune)

        return await self._stacks.commit(write, spec)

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

    async def _start(
        self, spec: StackSpec, request: DeploymentOptions, begin: Callable[[Tx], _StartResult]
    ) -> DeployResponse:
        def write(tx: Tx) -> tuple[Deployment, StackChanges, View | None]:
            earlier = history.list_deployments(tx, spec.name)
            for one in earlier if request.request_id else ():
                if one.request_id == request.request_id:
                    return one, contents.unpack(one).parts, None
            _check_turn(earlier, spec.name, request.after)
            return begin(tx)

        before = self._store.view()
        deployment, parts, wanted = await self._stacks.commit(write, spec)

        def warnings() -> tuple[str, ...]:
            if wanted is None:  # a repeated request
                return self.absent_node_warnings([step.name for step in deployment.steps])
            view = self._store.visible_view(wanted)
            services = [one for s in deployment.steps for one in view.find(Service, name=s.name)]
            warn = service_warnings.for_deployment(spec)
            found = dict.fromkeys(text for service in services for text in warn(view, service))
            texts = [*found, *replica_counts.warnings(contents.unpack(deployment))]
            texts += protection_warnings.warnings(before, view, services)
            texts += plain_paths.warnings(view, services)
            texts += volume_renewal.warnings(before, request, services, deployment.rollback_to)
            if deployment.rollback_to:
                texts += proven_specs.warnings(before, deployment)
            else:
                texts += data_losses.warnings(before, spec)
                texts += unchecked_releases.warnings(view, spec)
            if deployment.state != RUNNING:  # a running one reports these at its end
                texts += file_conflicts.warnings(self._store.view(), spec.name)
            return tuple(texts)

        return DeployResponse(
            deployment=await self._describe(self._store.view(), deployment),
            parts=parts,
            warnings=await self._stacks.in_thread_if_large(spec, lambda _: warnings()),
        )

    def _roll_back(
        self, tx: Tx, stack: str, request: RollbackRequest, *, is_automatic: bool = False
    ) -> _StartResult:
        """An automatic rollback asks nobody: the sender of the failed deployment has agreed."""
        deployments = history.list_deployments(tx, stack)
        staying = [step.name for step in deployments[0].left_out] if is_automatic else []
        target = history.rollback_target(deployments, stack, request.to, staying)
        proposal = self._prepare_rollback(tx, target, request, is_automatic=is_automatic)
        review = losses.review_proposal(tx, proposal)
        if is_automatic:
            data_losses.check_automatic_rollback(tx, review.spec, request.to)
        _free_proxy_ports(tx, review.spec)
        # The specs of `target` were authorized, but not with other variables.
        sent = request.stack.inputs if request.stack is not None else None
        started = self._begin(tx, review.spec, proposal.request, target, sent=sent)
        if not is_automatic:
            losses.check_accepted(review.losses(started.wanted), request.accepted_losses)
        elif stopped := review.stopped_starts(started.wanted):
            way = history.way_back(target, is_named=bool(request.to))
            raise Conflict(
                f"that would stop {stopped[0].service_annotations.name}, which may be setting up "
                f"its data; to go back anyway: {way}"
            )
        return started

    def _write_at_once(self, tx: Tx, proposal: Proposal, spec: StackSpec) -> StackChanges:
        """Write the result of all steps to a copy of the store. `spec` is the reviewed one."""
        if proposal.target is not None:
            return self._restore(tx, proposal.target, spec)
        request = proposal.request
        expiry.after_deployment(tx, spec, request.expires, tx.now)  # for its errors
        removed_stacks.resume_history(tx, spec.name)
        unnumbered = replica_counts.services_omitting_replicas(spec)
        keep_scale = replica_counts.services_keeping_scale(tx, spec.name, unnumbered)
        spec = replica_counts.with_current_replicas(tx, spec, keep_scale)
        parts = self._rehearse(tx, spec, prune=request.prune, starts=request.start)
        if dependent_restarts.effective_changes(parts) and not request.only_variables:
            for part in parts:
                if (part.kind, part.action) == ("service", "keep"):
                    deployment_steps.rerun_job(tx, tx.find(Service, name=part.name)[0], tx.now)
        for service in stack_stop.find_stopped(tx, spec) if request.start else ():
            stack_stop.start_service(tx, service)
        return parts

    def _restore(self, tx: Tx, target: Deployment, spec: StackSpec) -> StackChanges:
        _free_proxy_ports(tx, spec)
        keep = replica_counts.services_keeping_scale(
            tx, spec.name, replica_counts.stored_unset_replicas(contents.unpack(target))
        )
        parts = self._rehearse(tx, replica_counts.with_current_replicas(tx, spec, keep), prune=True)
        for service in stack_objects(tx, target.stack, Service):
            deployment_steps.skip_job(tx, service)
        return parts

    def _rehearse(
        self, copy: Tx, spec: StackSpec, *, prune: bool, starts: bool = False
    ) -> StackChanges:
        """Write a whole stack to a copy of the store, in place of its running deployment."""
        for one in copy.find(Deployment, stack=spec.name):
            if one.state == RUNNING:
                copy.put(replace(one, state=OVERTAKEN))
        before = {service.id: service for service in stack_objects(copy, spec.name, Service)}
        parts = self._stacks.write_objects(copy, spec, prune=prune)
        starting = {each.id for each in stack_stop.find_stopped(copy, spec) if starts}
        parts = dependent_restarts.with_restarts(copy, spec.name, before, parts, starting)
        deployment_steps.rehearse_restarts(copy, self._ids, parts)
        return parts

    def _begin(
        self,
        tx: Tx,
        spec: StackSpec,
        request: DeploymentRequest,
        target: Deployment | None = None,
        *,
        sent: StackInputs | None,
    ) -> _StartResult:
        """Store a deployment of `spec`, and apply its first steps.

        `target` is the deployment to which a rollback goes. `sent` are the inputs in the request,
        which show what the sender has taken over from other holders.
        """
        is_return = removed_stacks.resume_history(tx, spec.name)
        if request.prune and target is None:
            returning_stacks.forget_pruned_services(tx, spec)
        # Before the rehearsal, which has to keep the secrets and configs for a rollback, too.
        earlier = history.list_deployments(tx, spec.name) or self._as_found(tx, spec.name)
        rehearsal = self._rehearse_start(
            tx, spec, target, prune=request.prune, starts=request.start
        )
        _authorize(tx, rehearsal.wanted, spec.name, sent)
        # A stack is also removed for changes that cannot be undone, as those of its networks.
        if request.rollback_on_failure and not is_return:
            self._check_way_back(rehearsal.wanted, earlier)
        # Only a running deployment can give up what its services have answered.
        may_reuse = earlier and (earlier[0].state == RUNNING or not request.no_compare)
        if may_reuse and _starts_more(tx, earlier[0], request):
            may_reuse = False
        if request.renew_anon_volumes or (target and volume_renewal.has_other_volumes(tx, target)):
            may_reuse = False
        if may_reuse and _is_as_wanted(tx, earlier[0], rehearsal, self._clock.now()):
            if target is not None:  # a rollback prints no notes
                request = replace(request, notes=earlier[0].notes)
            return self._reuse(tx, earlier[0], rehearsal, request)
        return self._store_new(tx, earlier, rehearsal, request, target.number if target else 0)

    def _rehearse_start(
        self, tx: Tx, spec: StackSpec, target: Deployment | None, *, prune: bool, starts: bool
    ) -> _Rehearsal:
        """Write `spec` to a copy of `tx`. Raises the errors of `Stacks.write_objects`."""
        if target is None:
            unnumbered = replica_counts.services_omitting_replicas(spec)
        else:
            unnumbered = replica_counts.stored_unset_replicas(contents.unpack(target))
        keep_scale = replica_counts.services_keeping_scale(tx, spec.name, unnumbered)
        spec = replica_counts.with_current_replicas(tx, spec, keep_scale)
        wanted = _copy(tx)
        parts: StackChanges = ()
        if target is not None and spec.left_out is not None:
            parts = remove_services(wanted, partial_rollbacks.dropped_services(tx, spec))
        parts += self._rehearse(wanted, spec, prune=prune, starts=starts)
        stack = contents.omit_autoscaled_replicas(contents.snapshot_stack(wanted, spec.name), spec)
        if cluster_supports(tx, "partial_deployments"):
            stack = pinned_versions.pin_old_versions(wanted, stack)
        named = {service.name for service in spec.services}
        unpruned = {service.name for service in stack.services} - named
        unnumbered = tuple(name for name in unnumbered if name not in unpruned)
        unnumbered += replica_counts.services_keeping_scale(tx, spec.name, sorted(unpruned))
        return _Rehearsal(spec, wanted, parts, stack, unnumbered, keep_scale)

    def _reuse(
        self, tx: Tx, latest: Deployment, rehearsal: _Rehearsal, request: DeploymentRequest
    ) -> _StartResult:
        """Let `latest` stand for the request. Credentials and the compose file can still be new."""
        if latest.state != SUCCEEDED:
            latest = deployment_steps.apply_registry_auth(tx, latest, rehearsal.spec)
            goes_back = latest.rollback_on_failure or request.rollback_on_failure
            no_compare = latest.no_compare or request.no_compare
            latest = tx.put(replace(latest, rollback_on_failure=goes_back, no_compare=no_compare))
            return _StartResult(latest, rehearsal.parts, rehearsal.wanted)
        parts = self._stacks.write_objects(tx, rehearsal.spec, prune=request.prune)
        stored = contents.unpack(latest)
        same = replace(stored, stack=rehearsal.stack, unnumbered=rehearsal.unnumbered)
        if same != stored:  # for a rollback to it
            latest = tx.put(replace(latest, packed=contents.pack(same)))
        if request.notes != latest.notes:
            latest = tx.put(replace(latest, notes=request.notes))
        return _StartResult(latest, parts, rehearsal.wanted)

    def _store_new(
        self,
        tx: Tx,
        earlier: Sequence[Deployment],
        rehearsal: _Rehearsal,
        request: DeploymentRequest,
        rollback_to: int,
    ) -> _StartResult:
        """Store the successor of the `earlier` deployments, and apply its first steps."""
        spec, wanted, parts, stack, unnumbered, keep_scale = rehearsal
        now = self._clock.now()
        latest = untried_deployments.overtake(tx, earlier[0]) if earlier else None
        steps = deployment_steps.plan_steps(
            tx,
            spec,
            stack,
            parts,
            latest,
            runs=not rollback_to,
            start=request.start,
            renews_volumes=request.renew_anon_volumes,
            rollback_to=rollback_to,
            only_variables=request.only_variables,
        )
        first = [step.name for step in steps if not step.awaits]
        desired = DeploymentContents(
            stack=stack,
            parts=parts,
            author=sanitize_audit_text(request.author),
            began_at=request.began_at,
            unnumbered=unnumbered,
            keep_scale=keep_scale,
            is_partial=spec.left_out is not None,
        )
        carried, desired = carried_steps.carry_on(tx, wanted, earlier, spec, desired)
        desired = reserved_names.with_callers_limits(desired, carried, parts)
        steps += carried
        number = 1 if latest is None else latest.number + 1
        left_out = left_out_services.last_steps(tx, spec, earlier)
        deployment = replace(
            self._new(spec.name, number, desired.stack, steps),
            message=sanitize_audit_text(request.message),
            request_id=request.request_id,
            notes=request.notes,
            rollback_on_failure=request.rollback_on_failure,
            no_compare=request.no_compare,
            rollback_to=rollback_to,
            left_out=tuple(step for step in left_out if step.name not in desired.carried),
        )
        if latest is not None and latest.state == RUNNING:
            why = RolloutFailure(overtaken_reason(earlier, deployment.number, stack))
            _end(tx, latest, OVERTAKEN, why, now)
        elif latest is not None and latest.readers is None and not rollback_to:
            settle_blame(tx, latest, now)
        # The services of this deployment get new versions of secrets and configs with their specs.
        spared = {part.id for part in parts if part.kind == "service"}
        spared |= {step.service_id for step in steps}
        self._stacks.write_shared_objects(tx, spec, spared)
        deployment = deployment_steps.apply_specs(tx, self._ids, deployment, desired, first, now)
        self._stacks.store_compose_file(tx, spec)
        parts = deployment_steps.with_stored_ids(tx, desired.parts)
        changes = tuple(part for part in parts if part.action != "keep")
        deployment = tx.put(_with_contents(tx, deployment, replace(desired, parts=changes)))
        for old in history.expired_deployments(history.list_deployments(tx, spec.name)):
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

    def _as_found(self, tx: Tx, name: str) -> list[Deployment]:
        """Store a working stack without deployments, so that its first one can be rolled back."""
        now = self._clock.now()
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
                self.dry_run(back, self._prepare_rollback(back, target, RollbackRequest()))
                _judge(wanted, back)
            except ShoalError as error:
                error.args = (f"no rollback to deployment {target.number} is possible: {error}",)
                raise

    # What the deployer needs

    def apply_steps(self, tx: Tx, deployment: Deployment, names: Sequence[str]) -> None:
        desired, now = contents.unpack(deployment), self._clock.now()
        sender = carried_steps.sender_of(deployment, names[0])  # others follow in the next pass
        own = [name for name in names if carried_steps.sender_of(deployment, name) == sender]

        def write(tx: Tx) -> None:
            tx.put(deployment_steps.apply_specs(tx, self._ids, deployment, desired, own, now))

        _write_for(sender, tx, write)

    def finish(
        self,
        tx: Tx,
        deployment: Deployment,
        state: str,
        failure: RolloutFailure,
        found: ProgressByService | None = None,
    ) -> None:
        ended = _end(tx, deployment, state, failure, self._clock.now(), found)
        if state == FAILED:
            failure_cleanup.cancel_pending_work(tx, ended)
        returning = carried_steps.returning_steps(ended) if state == FAILED else ()
        if not returning:
            return

        def write(tx: Tx) -> None:
            deployments = history.list_deployments(tx, ended.stack)
            request = RollbackRequest(to=partial_rollbacks.target_among_failures(tx, deployments))
            back = self._roll_back(tx, ended.stack, request, is_automatic=True).deployment
            tx.put(replace(ended, rolled_back_by=back.number))

        try:
            _write_for(carried_steps.sender_of(ended, returning[0].name), tx, write)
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


def _authorize(before: Tx, wanted: Tx, stack: str, sent: StackInputs | None) -> None:
    """Raise an error unless the sender, and who has stored parts of `sent`, may do this."""
    if (caller := non_admin_caller()) is not None:
        quotas.enforce(before, wanted, wanted.events, caller)
    _judge(before, wanted)
    stack_variables.check_authors_limits(before, wanted, stack, sent)


def _write_for(sender: Sender, tx: Tx, write: Callable[[Tx], None]) -> None:
    """Make all changes of `write` or none, with the name and rights of `sender`.

    They are judged again, because a name in a stored spec can mean another object by now.
    """
    stacks = sender.limited_to
    author = Caller(
        name=sender.by,
        via=sender.via,
        role=AccessRole.ADMIN if stacks is None else AccessRole.DEPLOY,
        stacks=(ALL_STACKS,) if stacks is None else stacks,
    )
    with acting_as(author):
        write(trial := _copy(tx))
        _judge(tx, trial)
        write(tx)
    record_changes(tx, author)


def _starts_more(view: View, latest: Deployment, request: DeploymentRequest) -> bool:
    """Say whether `request` starts a stopped service that `latest` is not about to start."""
    coming = {step.name for step in latest.steps if step.starts and latest.state == RUNNING}
    stopped = stack_stop.find_stopped(view, request.stack) if request.start else []
    return any(service.spec.name not in coming for service in stopped)


def _is_as_wanted(view: View, latest: Deployment, rehearsal: _Rehearsal, now: dt.datetime) -> bool:
    """Say whether `latest` is deploying the rehearsed stack, or has done so and all of it runs."""
    changed = [part for part in rehearsal.parts if part.action != "keep"]
    if latest.state == RUNNING:  # a repeated command must not interrupt its own migration
        if {spec.name for spec in rehearsal.spec.services} - {step.name for step in latest.steps}:
            return False  # its outcome says nothing about the services that it has left out
        desired = contents.unpack(latest)
        # The running deployment removes these objects only in its last step, so they still exist.
        leaving = {part.id for part in desired.parts if part.action == "remove"}
        is_same = contents.are_same(desired.stack, rehearsal.stack) and all(
            part.kind == "service" or part.id in leaving for part in changed
        )
        return is_same and not any(contents.drift_since(view, latest))
    if changed or latest.verdict is not VerdictState.READY:
        return False
    if any(contents.drift_since(view, latest)):
        return False
    services = stack_objects(view, latest.stack, Service)
    return all(deployment_steps.is_converged(view, service, now) for service in services)


def _with_contents(view: View, deployment: Deployment, desired: DeploymentContents) -> Deployment:
    names: Collection[str] = {one.name for one in (*desired.stack.secrets, *desired.stack.configs)}
    files = (
        one.id
        for one in contents.secrets_and_configs(view, deployment.stack)
        if one.spec.name in names
    )
    pinned = pinned_versions.pinned_ids(desired.stack)
    return replace(deployment, packed=contents.pack(desired), files=(*files, *pinned))


def _end(
    tx: Tx,
    deployment: Deployment,
    state: str,
    failure: RolloutFailure,
    now: dt.datetime,
    known: ProgressByService | None = None,
) -> Deployment:
    specs = {spec.name: spec.task_template for spec in contents.unpack(deployment).stack.services}

    def ended(step: DeploymentStep) -> DeploymentStep:
        found = known[step.name] if known else progress.evaluate_deploy_step(tx, step, now)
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
