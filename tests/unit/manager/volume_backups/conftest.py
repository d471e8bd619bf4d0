"""Uses the simulated clusters of the tests for orchestrators and for moves of volumes."""

from tests.unit.manager.local_volumes.move_cluster import moving
from tests.unit.manager.orchestrator.conftest import full_world

__all__ = ["full_world", "moving"]
