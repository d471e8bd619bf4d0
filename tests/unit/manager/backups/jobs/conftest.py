"""Uses the simulated clusters of the tests for orchestrators and for moves of volumes."""

from tests.unit.manager.orchestrator.conftest import full_world
from tests.unit.manager.volume_operations.move_cluster import moving

__all__ = ["full_world", "moving"]
