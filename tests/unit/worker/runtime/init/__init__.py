"""Tests `worker.runtime.init`."""
