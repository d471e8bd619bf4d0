"""Tests `node.api.cluster`."""
