"""Tests `worker.network.bridge`."""
