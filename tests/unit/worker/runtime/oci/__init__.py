"""Tests `worker.runtime.oci`."""
