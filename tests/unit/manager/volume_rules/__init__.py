"""Tests `manager.volume_rules`."""
