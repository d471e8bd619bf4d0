"""Tests `node.membership.credentials`."""
