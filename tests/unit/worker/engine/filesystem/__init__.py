"""Tests `worker.engine.filesystem`."""
