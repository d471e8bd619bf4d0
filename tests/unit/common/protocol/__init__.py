"""Tests `common.protocol`."""
