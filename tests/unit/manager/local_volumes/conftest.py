"""Creates the simulated cluster for the tests, with the real allocator and scheduler."""

from tests.unit.manager.local_volumes.disks import disks
from tests.unit.manager.orchestrator.conftest import full_world

__all__ = ["disks", "full_world"]
