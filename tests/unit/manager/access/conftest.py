"""Checks roles through the HTTP API."""

from tests.unit.node.api.access.conftest import api

__all__ = ["api"]
