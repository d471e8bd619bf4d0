"""Tests `cli.machines`."""
