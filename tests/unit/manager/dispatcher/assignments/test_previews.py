"""The tasks of a stack that expires never rank above those of other stacks."""

import datetime as dt

import pytest
from msgspec.structs import replace

from common.model.base import Annotations
from common.model.extension_labels import STACK
from common.model.stack import Stack, StackExpiry
from common.model.task import ContainerSpec, Task, TaskSpec, TaskState, TaskStatus
from manager.dispatcher.assignments.previews import Previews

NOW = dt.datetime(2026, 1, 1, tzinfo=dt.UTC)
PREVIEW = Stack(id="1", spec=Annotations(name="pr-9"), expiry=StackExpiry(created_at=NOW))


def sent_task(previews, stack, written):
    task = Task(
        id="t",
        spec=TaskSpec(container_spec=ContainerSpec(image="postgres:17", oom_score_adj=written)),
        service_annotations=Annotations(name=f"{stack}_db", labels={STACK: stack}),
        status=TaskStatus(timestamp=NOW, state=TaskState.ASSIGNED),
        desired_state=TaskState.RUNNING,
    )
    return previews.rank(task)


def score(previews, stack, written):
    return sent_task(previews, stack, written).spec.container_spec.oom_score_adj


@pytest.mark.parametrize(("written", "sent"), [(0, 300), (1, 300), (800, 800), (-500, -500)])
def test_only_a_preview_gets_at_least_the_score_of_ordinary_tasks(written, sent):
    previews = Previews()
    previews.put(PREVIEW)
    assert score(previews, "pr-9", written) == sent
    assert score(previews, "shop", written) == written
    assert sent_task(previews, "pr-9", written).is_preview
    assert not sent_task(previews, "shop", written).is_preview


def test_a_stack_that_no_longer_expires_is_no_preview():
    previews = Previews()
    previews.put(PREVIEW)
    previews.put(replace(PREVIEW, expiry=None))
    assert score(previews, "pr-9", 0) == 0
    previews.put(PREVIEW)
    previews.remove(PREVIEW)
    assert score(previews, "pr-9", 0) == 0
