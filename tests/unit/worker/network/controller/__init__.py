"""Tests `worker.network.controller`."""
