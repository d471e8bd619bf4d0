"""Tests `node.membership`."""
