"""Tests `node.membership.addresses`."""
