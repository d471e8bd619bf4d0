"""Tests `worker.network.loadbalancer`."""
