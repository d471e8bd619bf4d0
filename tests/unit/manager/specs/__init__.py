"""Tests `manager.specs`."""
