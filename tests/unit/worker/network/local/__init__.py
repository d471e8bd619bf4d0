"""Tests `worker.network.local`."""
