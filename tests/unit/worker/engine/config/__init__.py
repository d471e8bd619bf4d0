"""Tests `worker.engine.config`."""
