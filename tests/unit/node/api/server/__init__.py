"""Tests `node.api.server`."""
