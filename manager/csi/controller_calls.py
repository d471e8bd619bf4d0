"""Decides which steps a plugin's controller has to do next for a volume, and applies the results.

Does no I/O.
"""

import enum
from collections.abc import Container, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from common.model.volume import AccessScope, ClusterVolume, PublishState, VolumeInfo

# Changes of a volume's record are collected for this many seconds for each of its nodes, and then
# stored together.
_ENTRY_S = 0.001


class ControllerAction(enum.Enum):
    CREATE = "create"
    PUBLISH = "publish"
    UNPUBLISH = "unpublish"
    DELETE = "delete"


class ControllerCall(NamedTuple):
    """A call to the controller of a storage plugin.

    `node_id` is set if the step concerns a node.
    """

    action: ControllerAction
    node_id: str = ""


class ControllerReply(NamedTuple):
    """The answer of a storage plugin to a `ControllerCall`.

    `info` describes a new volume. `context` is the data that a node needs to mount it.
    """

    info: VolumeInfo | None = None
    context: Mapping[str, str] = {}
    error: str = ""
    is_final: bool = False  # True: the plugin refused the step, and does not work on it any more


_CREATE, _DELETE = ControllerCall(ControllerAction.CREATE), ControllerCall(ControllerAction.DELETE)


def pending_calls(volume: ClusterVolume) -> list[ControllerCall]:
    """Return all steps for `volume` that are possible now.

    A volume without `info` is created first, even if it will be deleted: the answer to an earlier
    call may have been lost, so only the plugin knows whether the volume exists. A volume for a
    single node is detached from its old node before it is attached to the next one.
    """
    if volume.info is None:
        return [_CREATE]
    found = []
    for place, status in enumerate(volume.publish_status):
        is_free = place == 0 or volume.access_mode.scope is AccessScope.MULTI
        if status.state is PublishState.PENDING_UNPUBLISH:
            found.append(ControllerCall(ControllerAction.UNPUBLISH, status.node_id))
        elif status.state is PublishState.PENDING_PUBLISH and is_free:
            found.append(ControllerCall(ControllerAction.PUBLISH, status.node_id))
    if volume.pending_delete and not volume.publish_status:
        found.append(_DELETE)
    return found


def apply_replies(
    volume: ClusterVolume, answers: Mapping[ControllerCall, ControllerReply]
) -> ClusterVolume | None:
    """Return `volume` with the results of these steps, or None if its deletion is complete.

    If the volume was attached to a node that no longer needs it, the next step is to detach it.
    """
    made, done = answers.get(_CREATE), {step for step, each in answers.items() if not each.error}
    if _DELETE in done or (volume.pending_delete and made is not None and made.is_final):
        return None
    statuses = []
    for status in volume.publish_status:
        publish = ControllerCall(ControllerAction.PUBLISH, status.node_id)
        if publish in done and status.state is PublishState.PENDING_PUBLISH:
            context = dict(answers[publish].context)
            status = replace(status, state=PublishState.PUBLISHED, publish_context=context)
        if ControllerCall(ControllerAction.UNPUBLISH, status.node_id) not in done:
            statuses.append(status)
    return replace(
        volume,
        info=made.info if made is not None else volume.info,
        publish_status=tuple(statuses),
        error=next((each.error for each in answers.values() if each.error), ""),
    )


def mark_unmounted(volume: ClusterVolume, node_ids: Container[str]) -> ClusterVolume:
    """Return `volume` after the nodes in `node_ids` have unmounted it, as the cluster requested."""
    before, now = PublishState.PENDING_NODE_UNPUBLISH, PublishState.PENDING_UNPUBLISH
    statuses = (
        replace(each, state=now) if each.state is before and each.node_id in node_ids else each
        for each in volume.publish_status
    )
    return replace(volume, publish_status=tuple(statuses))


def batch_delay_s(volume: ClusterVolume) -> float:
    """Return for how many seconds to collect changes of `volume` before they are stored.

    Each write contains the entries of all nodes of the volume. A volume with more nodes is written
    less often, so that the load stays the same.
    """
    return _ENTRY_S * len(volume.publish_status)
