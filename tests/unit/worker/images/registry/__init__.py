"""Tests `worker.images.registry`."""
