"""Tests `manager.routes`."""
