"""The states of an update, and the settings that apply in them. Does no I/O.

The progress of an update is stored in the tasks and in `update_status`, so a new leader continues
where the last one stopped.

When a user changes the spec, the API clears `update_status`, so that a new update begins. But the
status stays if `keeps_update_status` returns True for the new spec. For a rollback, the API sets
the state to rollback_started. These are the states:

    None ──► updating ──► completed               rollback_started ──► rollback_completed
                 ├──────► paused                        └────────────► rollback_paused
                 └──────► rollback_started

If more tasks have to be replaced later, completed changes to updating again, and rollback_completed
to rollback_started. Rebalancing always begins with updating.

`update_slots.py` says how far each slot is, `update_steps.py` takes the next step, and
`update_failures.py` pauses or rolls back.
"""

import datetime as dt

from msgspec.structs import replace

from common.model.service import Service, ServiceSpec, UpdateStatus
from common.reason_codes import NODE_WAITS, UPDATE_HELD, Cause, Reason
from manager.specs import defaults, update_order
from manager.specs.defaults import UpdateRules
from manager.specs.revisions import current_revision, has_same_tasks

_RUNNING_STATES = ("updating", "rollback_started")
_PAUSED_STATES = ("paused", "rollback_paused")
ROLLBACK_STATES = ("rollback_started", "rollback_paused", "rollback_completed")


def is_in_progress(service: Service) -> bool:
    """Whether an update, a rollback or a rebalancing of `service` is in progress.

    That of a stopped service rests until its start.
    """
    return state_of(service) in _RUNNING_STATES and service.stopped_at is None


def has_failed_rebalance(service: Service) -> bool:
    """Whether the last update of `service` was a rebalancing that failed."""
    status = service.update_status
    return status is not None and status.reason is Reason.REBALANCING_FAILED


def is_paused(service: Service) -> bool:
    """Whether an update or a rollback of `service` is paused."""
    return state_of(service) in _PAUSED_STATES


def is_rolling_back(service: Service) -> bool:
    return state_of(service) == "rollback_started"


def is_rollback(service: Service) -> bool:
    """Whether the current spec is one that `service` has gone back to."""
    # The rollback of a stack is an ordinary update, apart from its cause.
    return state_of(service) in ROLLBACK_STATES or current_revision(service).cause == "rollback"


def is_rebalancing(service: Service) -> bool:
    return service.update_status is not None and service.update_status.rebalancing


def is_trying_spec(service: Service) -> bool:
    """Whether an update to a new spec has begun, and has neither ended nor been rolled back."""
    return state_of(service) in ("updating", "paused") and not is_rebalancing(service)


def _is_unfinished(service: Service) -> bool:
    """Whether an update or a rollback of `service` is in progress or paused.

    Rebalancing does not count as an update.
    """
    return state_of(service) in (*_RUNNING_STATES, *_PAUSED_STATES) and not is_rebalancing(service)


def keeps_update_status(service: Service, spec: ServiceSpec) -> bool:
    """Whether the update of `service` keeps its status if the service's spec becomes `spec`.

    An update in progress continues if `spec` has the same task template and ports. A paused update
    stays paused if only the number of replicas changes.
    """
    if not _is_unfinished(service):
        return False
    old = service.spec
    if is_paused(service):
        return replace(spec, mode=old.mode) == old
    return has_same_tasks(spec, old)


def parallelism(service: Service) -> int:
    """Return how many slots an update replaces at the same time. 0 means all."""
    return rules_of(service).parallelism


def is_start_first(service: Service) -> bool:
    """Whether an update of `service` stops an old task only after the new one runs."""
    return update_order.is_start_first(service, rollback=state_of(service) in ROLLBACK_STATES)


def keeps_old_task_on_failure(service: Service) -> bool:
    """Whether a new task that fails would end the update, and leave the old one running."""
    if is_rollback(service):
        return False  # the task that a rollback replaces is not one to return to
    return is_start_first(service) and rules_of(service).failure_action != "continue"


def rules_of(service: Service) -> UpdateRules:
    rolling_back = state_of(service) in ROLLBACK_STATES
    spec = defaults.spec_with_order(service)
    return defaults.update_rules(spec.rollback_config if rolling_back else spec.update_config)


def state_of(service: Service) -> str:
    return service.update_status.state if service.update_status is not None else ""


def started_at(service: Service) -> dt.datetime:
    status = service.update_status
    if status is None or status.started_at is None:
        return service.created_at
    return status.started_at


def with_wait_reason(service: Service, waits: Cause) -> Service:
    """Return `service` with `waits`, the reason why its update has to wait, in the status message.

    If `waits` is empty, an old reason is removed from the message.
    """
    status = service.update_status or UpdateStatus()
    what = "rollback" if state_of(service) == "rollback_started" else "update"
    if waits.reason in NODE_WAITS and status.reason is Reason.TASK_FAILED:
        return service  # nothing else stores why the update is being rolled back
    if waits:
        message = f"{what} {waits.text}"
    elif status.reason in (*UPDATE_HELD, Reason.TASK_UNPLACED):
        message = f"{what} in progress"
    else:
        return service
    return with_status(service, status.state, Cause(waits.reason, message))


def with_status(
    service: Service, state: str, cause: Cause, *, completed_at: dt.datetime | None = None
) -> Service:
    status = service.update_status or UpdateStatus()
    status = replace(status, message=cause.text, reason_code=cause.reason.value)
    return replace(service, update_status=replace(status, state=state, completed_at=completed_at))
