"""Builds the input of the orchestrator's pure decisions. The name of a node says how it is."""

import datetime as dt
import itertools

from msgspec.structs import replace

from common.model.extension_labels import LOSS_GRACE
from common.model.node import Availability, NodeState
from common.model.service import UpdateConfig, UpdateStatus
from common.model.task import TaskState, TaskStatus
from common.reason_codes import Reason
from manager.orchestrator.reconcile_state import ServiceContext
from manager.specs import revisions
from tests.support import build

NOW = dt.datetime(2024, 1, 1, tzinfo=dt.UTC)
LONG_GRACE = {"labels": {LOSS_GRACE: "1h"}, "update": UpdateConfig(order="stop-first")}
_numbers = itertools.count()


def ago(seconds):
    return NOW - dt.timedelta(seconds=seconds)


def _down(name, since_s, **status):
    node = build.node(name, state=NodeState.DOWN)
    times = {"down_since": ago(since_s), "awaited_until": ago(since_s - 10)}
    return replace(node, status=replace(node.status, **times, **status))


NODES = {
    node.id: node
    for node in (
        *map(build.node, ("n1", "n2", "n3", "silent")),
        build.node("silent-paused", availability=Availability.PAUSE),
        _down("down", 1),
        _down("lost", 60),
        _down("down-reached", 1, reached_by="n1"),
        _down("lost-reached", 60, reached_by="n1"),
    )
}


def context(service, *, silent=(), fitting=0, **more):
    """`fitting` replicas fit on the available nodes. Silent nodes have the network "back"."""
    return ServiceContext(
        service=service,
        node=NODES.get,
        now=NOW,
        new_id=str,
        silent_nodes=lambda: dict.fromkeys(silent, ("back",)),
        capacity=lambda _: fitting,
        **more,
    )


def task(node="n1", state="running", reason=Reason.NONE, *, age=30, err="", ran_s=0, **more):
    """Return a function that builds the task for a service and a slot.

    It has had its status since its creation, `age` seconds ago. `image` replaces the service's.
    """

    def make(service, slot):
        fields, spec = dict(more), service.spec
        if image := fields.pop("image", ""):
            spec = with_image(spec, image)
        status = TaskStatus(
            state=TaskState(state), timestamp=ago(age), reason_code=reason.value, err=err
        )
        return build.task(
            service,
            id=f"task-{next(_numbers)}",
            slot=0 if service.spec.mode.global_ is not None else slot,
            node=node,
            spec=spec.task_template,
            spec_version=None,
            status=replace(status, ran_s=ran_s),
            **{"created_at": ago(age), "updated_at": ago(age)} | fields,
        )

    return make


def past(node="n1", state="shutdown", *more, **fields):
    """Do the same as `task`, for one that should no longer run."""
    return task(node, state, *more, **{"desired": TaskState.SHUTDOWN, "age": 40} | fields)


def unplaced(reason=Reason.NODES_UNFIT, **fields):
    return task("", "pending", reason, err="no suitable node", **fields)


def tasks_of(service, slots):
    """Build the tasks of `slots`. Each is a result of `task`, or a list of those."""
    listed = (slot if isinstance(slot, list) else [slot] for slot in slots)
    return [make(service, number) for number, slot in enumerate(listed, 1) for make in slot]


def with_image(spec, image):
    container = replace(spec.task_template.container_spec, image=image)
    return replace(spec, task_template=replace(spec.task_template, container_spec=container))


def in_state(service, state, *, since_s=35):
    return replace(service, update_status=UpdateStatus(state=state, started_at=ago(since_s)))


def released(*images, state="", **settings):
    """Return a service with a revision for each image. A "+" marks those that are proven.

    Its previous spec is that of the revision before the last.
    """
    service = build.service(image=images[0].removesuffix("+"), **settings)
    for number, image in enumerate(images, 1):
        if number > 1:
            spec = with_image(service.spec, image.removesuffix("+"))
            changed = revisions.with_new_revision(service, spec, "update", ago(35))
            service = replace(changed, previous_spec=service.spec)
        if image.endswith("+"):
            service = revisions.with_proof(service, number, ago(1000 - number))
    return in_state(service, state) if state else service
