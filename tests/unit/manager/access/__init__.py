"""Tests `manager.access`."""
