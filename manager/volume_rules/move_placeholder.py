"""Stores the state of a move or restore while no service uses its volumes."""

from msgspec.structs import replace

from common.model.service import ReplicatedService, Service, ServiceMode, ServiceSpec, VolumeMove
from manager.store.view import Tx


def new_placeholder_service(move: VolumeMove) -> Service:
    """Return a service without tasks. It is marked as removed, so that users do not see it."""
    return Service(
        id=move.id,
        spec=ServiceSpec(
            name=f"move of volume {move.volume_names[0]}",
            mode=ServiceMode(replicated=ReplicatedService(replicas=0)),
        ),
        pending_delete=True,
    )


def preserve_move_state(tx: Tx, move: VolumeMove) -> None:
    """Store the `move` of a service that was just deleted in a holder, unless another one has it.

    Once the files are copied, the new node is their home, so the move has to be finished. A move
    that is still copying, and a restore or its undoing (`swaps`), need no holder.
    """
    if move.swaps or move.state == "copying":
        return
    if not any(one.volume_move == move for one in tx.find(Service, moved_volume=move.volume)):
        tx.put(replace(new_placeholder_service(move), volume_move=move))
