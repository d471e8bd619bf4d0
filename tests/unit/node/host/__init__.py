"""Tests `node.host`."""
