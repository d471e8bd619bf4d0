"""Stores the state of a move or restore while no service uses its volumes."""

from msgspec.structs import replace

from common.model.service import ReplicatedService, Service, ServiceMode, ServiceSpec, VolumeMove
from manager.store.view import Tx


def holder_for(move: VolumeMove) -> Service:
    """Return a service without tasks. It is marked as removed, so that users do not see it."""
    return Service(
        id=move.id,
        spec=ServiceSpec(
            name=f"move of volume {move.volumes[0]}",
            mode=ServiceMode(replicated=ReplicatedService(replicas=0)),
        ),
        pending_delete=True,
    )


def keep_move(tx: Tx, move: VolumeMove) -> None:
    """Keep the move of a deleted service if the new node is the home already."""
    if move.swaps or move.state == "copying":
        return
    if not any(one.volume_move == move for one in tx.find(Service, moved_volume=move.volume)):
        tx.put(replace(holder_for(move), volume_move=move))
