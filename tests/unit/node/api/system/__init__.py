"""Tests `node.api.system`."""
