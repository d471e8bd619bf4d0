"""Lists what a deployment or a rollback would lose, and refuses it unless confirmed. Does no I/O.

The leader does this, so it holds for every client, also for the commands of earlier releases.
"""

from collections.abc import Collection, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from common.errors import Conflict
from common.model.deployment import Deployment, DeploymentRequest, Loss
from common.model.stack import Stack, StackSpec
from common.model.task import Task
from manager.deployments import (
    data_losses,
    file_conflicts,
    left_out_services,
    project_files,
    returning_stacks,
    unfinished_starts,
    variable_losses,
    version_changes,
)
from manager.store.view import View

_NAMED_MAX = 10


class Proposal(NamedTuple):
    """A deployment or a rollback whose spec is prepared. `Deployments` makes them."""

    request: DeploymentRequest
    target: Deployment | None = None  # to which a rollback goes
    is_chosen: bool = False  # the sender has named `target`, and so has chosen its variables

    @property
    def spec(self) -> StackSpec:
        return self.request.stack


class Review(NamedTuple):
    """The final spec of a deployment, and what it puts at risk."""

    spec: StackSpec
    spec_losses: list[Loss]  # those that show without a rehearsal
    starting: list[Task]  # stateful tasks that may be setting up their data

    def stopped_starts(self, wanted: View) -> list[Task]:
        """Return those of `starting` that have to stop. `wanted` is the rehearsal's result."""
        return [task for task in self.starting if unfinished_starts.is_stopped_in(wanted, task)]

    def losses(self, wanted: View) -> list[Loss]:
        """Return all that the user has to confirm. `wanted` is the rehearsal's result."""
        stopped = map(unfinished_starts.to_loss, self.stopped_starts(wanted))
        return [*self.spec_losses, *dict.fromkeys(stopped)]


def review_proposal(view: View, proposal: Proposal) -> Review:
    """Complete the spec with what it takes over from the deployed stack, and find its losses."""
    request = proposal.request
    is_rollback = proposal.target is not None
    if (before := returning_stacks.view_before_removal(view, proposal.spec.name)) is not None:
        return _review_return(view, before, request)
    if is_rollback:
        spec = data_losses.carry_renames(view, proposal.spec)
        spec = variable_losses.carry_options(view, spec)
        variables = [] if proposal.is_chosen else variable_losses.rollback_losses(view, spec)
    else:
        spec, variables = variable_losses.review_deployment(
            view, proposal.spec, overwrite=request.overwrite_env
        )
    spec, files = project_files.complete(
        view, spec, request.accepted_losses, is_rollback=is_rollback
    )
    absent = returning_stacks.absent_services(view, spec.name)
    spec = returning_stacks.with_kept_data(view, returning_stacks.with_logins(spec, absent), absent)
    left_out_services.check_shared_files(view, spec)
    spec = file_conflicts.carry_choices(view, spec, is_rollback=is_rollback)
    data = data_losses.find(view, spec, prune=request.prune, is_rollback=is_rollback)
    if is_rollback:
        data += version_changes.rollback_losses(view, spec)
    return Review(spec, [*data, *files, *variables], unfinished_starts.find(view, spec.name))


def _review_return(view: View, before: View, request: DeploymentRequest) -> Review:
    """Review the first deployment after a removal against the stack as it was `before`.

    Another project may take the name. So variables and files that would need confirmation count as
    those of a new stack, with a warning. The history has the ones that they replace.
    """
    absent = returning_stacks.absent_services(before, request.stack.name)
    asked = returning_stacks.with_logins(request.stack, absent)
    spec, replaced = variable_losses.review_deployment(
        before, asked, overwrite=request.overwrite_env
    )
    if replaced:
        spec, _ = variable_losses.review_deployment(before, asked, overwrite=True)
    if not request.overwrite_env:
        replaced += variable_losses.replaced_pins(before, spec)
    way_back = f"`shoal stack rollback {spec.name}` brings back the values from before the removal"
    warnings = [replace(loss, keep="", otherwise=f"{loss.text}; {way_back}") for loss in replaced]
    merged, files = project_files.complete(before, spec, request.accepted_losses, is_rollback=False)
    if stopping := [loss for loss in files if not loss.otherwise]:
        text = f"{stopping[0].subject} is not as before the removal; this checkout's files count"
        warnings.append(replace(stopping[0], text=text, keep="", otherwise=text))
        merged, files = project_files.complete(view, spec, (), is_rollback=False)
    [stack] = before.find(Stack, name=spec.name)
    merged = replace(merged, file_origins=merged.file_origins or stack.file_origins)
    spec = returning_stacks.with_kept_data(view, merged, absent)
    spec = file_conflicts.carry_choices(before, spec, is_rollback=False)
    data = data_losses.find(view, spec, prune=request.prune, is_rollback=False)
    return Review(spec, [*data, *files, *warnings], unfinished_starts.find(view, spec.name))


def check_accepted(losses: Sequence[Loss], accepted: Collection[str]) -> None:
    """Raise Conflict unless `accepted` has the id of each loss that cannot be avoided."""
    known = set(accepted)
    texts = [loss.text for loss in losses if loss.id not in known and not loss.otherwise]
    if not texts:
        return
    if len(texts) > _NAMED_MAX:
        texts[_NAMED_MAX:] = [f"and {len(texts) - _NAMED_MAX} more"]
    raise Conflict(
        "\n- ".join(["nothing was changed, because this needs confirmation:", *texts])
        + "\nRepeat the command with shoal 0.6.0 or later; it asks, or takes --accept-losses"
    )
