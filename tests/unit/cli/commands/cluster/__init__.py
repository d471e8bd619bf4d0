"""Tests `cli.commands.cluster`."""
