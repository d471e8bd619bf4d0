"""Tests `worker.images.store`."""
