"""Tests `node.api.images`."""
