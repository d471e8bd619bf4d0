"""Uses the managers' API with its own store."""

from tests.unit.manager.api.conftest import world

__all__ = ["world"]
