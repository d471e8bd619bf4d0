"""Tests `node.api.containers`."""
