"""Tests `cli.commands.host`."""
