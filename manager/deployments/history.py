"""Reads the deployments of a stack, and decides which ones to keep and to go back to."""

import itertools
from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from common.compose.stack_labels import GAINED_LABELS
from common.errors import Invalid
from common.model.caller_context import non_admin_caller
from common.model.deployment import FAILED, SUCCEEDED, Deployment
from common.model.extension_labels import SOURCES
from common.model.image import RegistryAuth
from common.model.service import Service, ServiceMode, ServiceSpec
from common.model.stack import StackSpec
from common.model.stack_inputs import StackInputs, changed_variable_names
from common.model.task import Task
from common.readiness_verdict import VerdictState
from manager.deployments import contents
from manager.deployments.readers import may_read_deployment
from manager.store.view import View

KEPT = 10
KEPT_BYTES = 1 << 20  # of one stack's compressed deployments; a usual one has 2 KiB


class RemovedService(NamedTuple):
    """A service as it was at the removal of its stack."""

    spec: ServiceSpec
    login: RegistryAuth | None
    image_env: tuple[str, ...]
    deployment: Deployment  # the last one before the removal


def list_deployments(view: View, stack: str) -> list[Deployment]:
    """Return the deployments of a stack, newest first."""
    return sorted(view.find(Deployment, stack=stack), key=lambda one: -one.number)


def list_suspended(view: View, stack: str) -> list[Deployment]:
    """Return the deployments of a removed stack, newest first."""
    return sorted(view.find(Deployment, removed_stack=stack), key=lambda past: -past.number)


def list_readable(view: View, stack: str) -> list[Deployment]:
    """Like `list_deployments`, without those that a removal hides from the caller."""
    role = non_admin_caller()
    found = list_deployments(view, stack)
    return [past for past in found if may_read_deployment(past, role)]


def services_still_removed(view: View, stack: str) -> dict[str, RemovedService]:
    """Return the services that went with a removal of the stack, and were not deployed since."""
    history = list_deployments(view, stack) or list_suspended(view, stack)
    found: dict[str, RemovedService] = {}
    later: set[str] = set()
    for past in history:
        if past.readers is not None and may_read_deployment(past, non_admin_caller()):
            stored = contents.unpack(past)
            removed = stored.at_removal or StackSpec()
            for spec in (spec for spec in removed.services if spec.name not in later):
                login = removed.credentials.get(spec.name)
                image_env = stored.image_env_at_removal.get(spec.name, ())
                found.setdefault(spec.name, RemovedService(spec, login, image_env, past))
        later.update(step.name for step in past.steps if not step.is_pending)
    return found


def deployments_using(view: View, file_id: str) -> list[str]:
    """Return the ids of the deployments that need this version of a secret or config."""
    return [deployment.id for deployment in view.find(Deployment, file=file_id)]


def expired_deployments(history: Sequence[Deployment]) -> list[Deployment]:
    """Return the deployments to delete. No number of failures pushes out the last good one."""
    needed = (
        history[0],
        last_successful(history),
        last_unsuspected(history),
        next(iter(successful_deployments(history)), None),
    )
    found, size = [], 0
    for count, one in enumerate(history):
        size += len(one.packed)
        if (count >= KEPT or size > KEPT_BYTES) and not any(one is other for other in needed):
            found.append(one)
    return found


def last_successful(history: Sequence[Deployment]) -> Deployment | None:
    """Return the deployment to which a rollback goes.

    After a rollback, the next one goes further back, and not to what the first one has left.
    """
    if not history:
        return None
    by_number = {one.number: one for one in history}
    latest = history[0]
    if not latest.has_served:
        return by_number.get(latest.rollback_to) or next(
            iter(successful_deployments(history)), None
        )
    origin = latest.number
    while origin in by_number and by_number[origin].rollback_to:
        origin = by_number[origin].rollback_to
    earlier = (one for one in successful_deployments(history) if one.number < origin)
    return next((one for one in earlier if not _has_same_specs(one, latest)), None)


def old_release_images(view: View, named: Collection[str]) -> list[str]:
    """Return those of the digests `named` that neither run nor serve a rollback by one.

    The image that was deployed longest ago comes first.
    """
    specs = [task.spec for task in view.all(Task) if not task.status.state.has_ended]
    for service in view.all(Service):
        specs += [spec.task_template for spec in (service.spec, service.previous_spec) if spec]
    needed = {spec.container_spec.image for spec in specs if spec.container_spec}
    deployments = sorted(view.all(Deployment), key=lambda deployment: deployment.created_at)
    for stack in {past.stack for past in deployments if not past.is_suspended}:
        history = list_deployments(view, stack)
        targets = (last_successful(history), last_unsuspected(history), last_other_release(history))
        for deployment in (history[0], *successful_deployments(history)[:1], *targets):
            needed.update(deployment.images if deployment else ())
    ranks = {
        _digest(image): rank
        for rank, deployment in enumerate(deployments)
        for image in deployment.images
    }
    old = set(named) - set(map(_digest, needed))
    return sorted(old, key=lambda digest: (ranks.get(digest, -1), digest))


def _digest(image: str) -> str:
    return image.partition("@")[2]


def last_other_release(history: Sequence[Deployment]) -> Deployment | None:
    """Return the deployment to which a rollback goes that keeps today's variables.

    That is the last good one of an earlier release: another one of the same would change nothing.
    """
    if not history:
        return None
    latest = history[0]
    if latest.rollback_to and not latest.has_served:
        return last_successful(history)
    releases = _releases(history)
    good = successful_deployments(history)
    return next((past for past in good if releases[past.number] < releases[latest.number]), None)


def differs_only_in_variables(history: Sequence[Deployment]) -> bool:
    """Whether the newest deployment has the release of the last one that has succeeded."""
    served = next((past for past in history[1:] if past.has_served), None)
    releases = _releases(history)
    return served is not None and releases[served.number] == releases[history[0].number]


def _releases(history: Sequence[Deployment]) -> dict[int, int]:
    """Return, for the number of each deployment, the first that differs only in its variables."""
    releases: dict[int, int] = {}
    previous = None
    for deployment in reversed(history):
        first = deployment.rollback_to or deployment.number
        if previous is not None and _repeats_release(deployment, previous):
            first = previous.number
        releases[deployment.number] = releases.get(first, first)
        previous = deployment
    return releases


def _repeats_release(deployment: Deployment, previous: Deployment) -> bool:
    if deployment.rollback_to:
        return False
    if sets_variables(deployment, previous):
        return True
    if set(deployment.images) != set(previous.images):
        return False
    return set(deployment.files) == set(previous.files) and _text(deployment) == _text(previous)


def _text(deployment: Deployment) -> str:
    stack = contents.unpack(deployment).stack
    return (stack.inputs and stack.inputs.template) or stack.source


def before_unsuccessful_variables(history: Sequence[Deployment]) -> Deployment | None:
    """Return the last good deployment, if `stack env` has followed it, and nothing has succeeded.

    A value that was set on a failed release may be a good one, so there is none then. The same
    holds for one that a release has overtaken.
    """
    has_set = has_released = False
    for deployment, previous in itertools.pairwise(history):
        if deployment.state == SUCCEEDED or deployment.rollback_to:
            break
        if not sets_variables(deployment, previous):
            if has_set:
                break
            has_released = True
            continue
        if has_released and deployment.state != FAILED:
            break
        has_set = True
        if previous.state == SUCCEEDED:
            return previous
    return None


def sets_variables(deployment: Deployment, previous: Deployment) -> bool:
    """Whether `stack env` has made `deployment`. Nothing else but a rollback adds a pin."""
    return not deployment.rollback_to and bool(_pins(deployment) - _pins(previous))


def from_checkouts(history: Sequence[Deployment]) -> Iterator[Deployment]:
    """Yield the deployments but those of `rollback` and `stack env`, which read no file."""
    for deployment, previous in itertools.zip_longest(history, history[1:]):
        if not deployment.rollback_to and not (previous and sets_variables(deployment, previous)):
            yield deployment


def _pins(deployment: Deployment) -> set[tuple[str, str | None]]:
    inputs = contents.unpack(deployment).stack.inputs or StackInputs()
    lines = (line for file in inputs.files for line in file.variables)
    return {(line.name, line.text) for line in lines if line.is_pinned}


def rollback_target(
    history: Sequence[Deployment], stack: str, number: int, staying: Collection[str] = ()
) -> Deployment:
    """Return the deployment `number` for a rollback, or the last good one for 0. Raises Invalid.

    `staying` are the services that the rollback leaves as they are.
    """
    found = next((one for one in history if one.number == number), None)
    if found := found if number else last_successful(history):
        if not may_read_deployment(found, non_admin_caller()):
            raise Invalid(
                f"deployment {found.number} is from before the removal of stack {stack}; ask an "
                "admin, or somebody who had deployed or removed the stack by then"
            )
        if left := [name for name in _unfinished_jobs(found) if name not in staying]:
            raise Invalid(
                f"{left[0]} has not succeeded in deployment {found.number}, and a rollback would "
                "not run it; deploy that version's files again instead"
            )
        return found
    if not history:
        raise Invalid(f"stack {stack} has no deployments; `shoal stack deploy` stores them")
    kept = ", ".join(str(one.number) for one in reversed(history))
    what = f"deployment {number}" if number else "earlier deployment that succeeded"
    raise Invalid(f"stack {stack} has no {what}; kept: {kept}; see: shoal stack history {stack}")


def _unfinished_jobs(deployment: Deployment) -> list[str]:
    return [step.name for step in deployment.steps if step.is_one_time and not step.is_ready]


def way_back(target: Deployment, *, is_named: bool) -> str:
    """Return the advice for rolling back to `target` by hand.

    `stack rollback` refuses a deployment whose job has failed, so that has to be deployed again.
    """
    if _unfinished_jobs(target):
        return f"deploy the files of deployment {target.number} again"
    option = f"--to {target.number} " if is_named else ""
    return f"shoal stack rollback {option}{target.stack}"


def successful_deployments(history: Sequence[Deployment]) -> list[Deployment]:
    """Return those that succeeded. Unverified ones count only if no recent one was verified.

    A failure after the end is only a suspicion. To skip a release for it would run older code on
    that release's data, unasked.
    """
    verified = [past for past in history if past.verdict is VerdictState.READY or past.failed_at]
    if verified and history.index(verified[0]) < KEPT:
        return verified
    return [past for past in history if past.has_served]


def last_unsuspected(history: Sequence[Deployment]) -> Deployment | None:
    """Return the target of a rollback, or the good one before it if that has failed afterwards."""
    target = last_successful(history)
    if target is None or target.failed_at is None:
        return target
    suspects = [past for past in history if past.failed_at is not None]
    return next(
        (
            past
            for past in successful_deployments(history)
            if past.number < target.number and past.failed_at is None
            if not any(_has_same_specs(past, suspect) for suspect in suspects)
        ),
        None,
    )


def _has_same_specs(one: Deployment, other: Deployment) -> bool:
    first, second = contents.unpack(one).stack, contents.unpack(other).stack
    if first.inputs and second.inputs and changed_variable_names(first.inputs, second.inputs):
        return False
    # A rollback keeps the present number of replicas of these.
    scaled = {*(contents.unpack(one).unnumbered or ())} & {*contents.unpack(other).keep_scale}
    return _services(first, scaled) == _services(second, scaled) and set(one.files) == set(
        other.files
    )


def _services(stack: StackSpec, scaled: Collection[str]) -> list[ServiceSpec]:
    """Blank the labels that can differ between deployments of the same code."""
    blank = dict.fromkeys((SOURCES, *GAINED_LABELS), "")
    specs = (replace(spec, labels=spec.labels | blank) for spec in stack.services)
    return [replace(spec, mode=ServiceMode()) if spec.name in scaled else spec for spec in specs]
