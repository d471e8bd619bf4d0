"""Tests `worker.network.overlay`."""
