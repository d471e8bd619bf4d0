"""Uses the simulated cluster of the tests for operations on volumes."""

from tests.unit.manager.orchestrator.conftest import full_world
from tests.unit.manager.volume_operations.disks import disks

__all__ = ["disks", "full_world"]
