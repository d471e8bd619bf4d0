"""Tests `cli.commands.networks`."""
