"""Tests `node.api.audit`."""
