"""Tests `worker.engine.logs`."""
