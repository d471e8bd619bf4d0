"""Tests `worker.runtime.cgroups`."""
