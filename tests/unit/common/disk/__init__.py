"""Tests `common.disk`."""
