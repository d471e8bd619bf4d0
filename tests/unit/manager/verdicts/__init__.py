"""Tests `manager.verdicts`."""
