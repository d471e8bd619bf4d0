"""The long tests of databases use the labs of the integration tests."""

from tests.integration.conftest import cluster, lab_allowed

__all__ = ["cluster", "lab_allowed"]
