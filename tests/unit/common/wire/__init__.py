"""Tests `common.wire`."""
