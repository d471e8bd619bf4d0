"""Creates the simulated cluster for the tests, with the real allocator and scheduler."""

from tests.unit.manager.orchestrator.conftest import full_world
from tests.unit.manager.volume_operations.disks import disks

__all__ = ["disks", "full_world"]
