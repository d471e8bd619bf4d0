"""Tests `worker.volumes.transfer`."""
