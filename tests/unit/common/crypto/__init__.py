"""Tests `common.crypto`."""
