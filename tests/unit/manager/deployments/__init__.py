"""Tests `manager.deployments`."""
