"""Tests `common.host`."""
