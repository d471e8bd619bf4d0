"""Tests `manager.control`."""
