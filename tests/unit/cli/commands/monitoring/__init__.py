"""Tests `cli.commands.monitoring`."""
