"""Tests `worker.network.ingress`."""
