"""Tests `node.membership.peer_api`."""
