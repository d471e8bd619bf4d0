"""Tests `worker.network.dns`."""
