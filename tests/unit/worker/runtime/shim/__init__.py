"""Tests `worker.runtime.shim`."""
