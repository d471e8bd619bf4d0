"""Tests `cli.commands.images`."""
