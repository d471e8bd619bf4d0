"""Tests `manager.queries`."""
