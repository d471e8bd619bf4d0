"""Tests `common.model`."""
