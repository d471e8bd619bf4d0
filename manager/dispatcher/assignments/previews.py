"""Keeps the tasks of previews, the stacks that expire, from ranking above other stacks' tasks.

Whoever writes a pull request can make its services stateful, or give them a low `oom_score_adj`.
When memory runs out, the kernel would then kill the tasks of production for them, and nothing would
stop them from filling a disk. Only the copy of a task that its node gets is changed, so that no
task becomes outdated by it.
"""

from msgspec.structs import replace

from common.model.stack import Stack
from common.model.task import Task
from common.oom_scores import TASK_SCORE


class Previews:
    """The stacks that expire."""

    def __init__(self) -> None:
        self.stacks: dict[str, Stack] = {}  # by name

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
        if not self.stacks or container is None or task.stack not in self.stacks:
            return task
        task = replace(task, is_preview=True)
        if not 0 <= container.oom_score_adj < TASK_SCORE:
            return task
        container = replace(container, oom_score_adj=TASK_SCORE)
        return replace(task, spec=replace(task.spec, container_spec=container))
