"""Tests `node.listeners`."""
