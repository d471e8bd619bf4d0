"""Keeps the tasks of previews, the stacks that expire, from ranking above other stacks' tasks.

Whoever writes a pull request can make its services stateful, or give them a low `oom_score_adj`.
When memory runs out, the kernel would then kill the tasks of production for them, and nothing would
stop them from filling a disk. Only the copy of a task that its node gets is changed, so that no
task becomes outdated by it.

The role for previews can also leave out `--expires`. Such a stack may be meant to last, so its
databases keep their score, and only its labels and settings do not count.
"""

from msgspec.structs import replace

from common.model.access_control import Access, is_stack_pattern, matches_stack
from common.model.stack import Stack
from common.model.task import Task
from common.oom_scores import TASK_SCORE
from common.volumes.service_kind import classify_task


class Previews:
    """The stacks that expire, and the roles that may copy the variables of another stack."""

    def __init__(self) -> None:
        self.stacks: dict[str, Stack] = {}  # by name
        self.roles: dict[str, Access] = {}  # by id

    def put_role(self, access: Access) -> None:
        if access.env_from:
            self.roles[access.id] = access

    def put(self, stack: Stack) -> None:
        if stack.expiry is None or stack.expiry.is_over:
            self.stacks.pop(stack.spec.name, None)
        else:
            self.stacks[stack.spec.name] = stack

    def remove(self, stack: Stack) -> None:
        known = self.stacks.get(stack.spec.name)
        if known is not None and known.id == stack.id:
            del self.stacks[stack.spec.name]

    def rank(self, task: Task) -> Task:
        """Mark the task of a preview, and give it at least the score of ordinary tasks.

        A negative score stays: only an admin can set it.
        """
        container = task.spec.container_spec
        if container is None or not (self.stacks or self.roles):
            return task
        if task.stack in self.stacks:
            task = replace(task, is_preview=True)
        elif not self._has_role(task.stack) or not _ranks_itself_higher(task):
            return task
        if not 0 <= container.oom_score_adj < TASK_SCORE:
            return task
        container = replace(container, oom_score_adj=TASK_SCORE)
        return replace(task, spec=replace(task.spec, container_spec=container))

    def _has_role(self, stack: str) -> bool:
        entries = (entry for role in self.roles.values() for entry in role.stacks)
        return any(is_stack_pattern(entry) and matches_stack(entry, stack) for entry in entries)


def _ranks_itself_higher(task: Task) -> bool:
    """Whether only a label or `oom_score_adj` would give `task` another score than the usual."""
    if classify_task(task, labels={}).is_stateful:
        return False
    container = task.spec.container_spec
    return classify_task(task).is_stateful or bool(container and container.oom_score_adj)
