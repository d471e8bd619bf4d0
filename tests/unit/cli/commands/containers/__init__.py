"""Tests `cli.commands.containers`."""
