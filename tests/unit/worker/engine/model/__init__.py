"""Tests `worker.engine.model`."""
