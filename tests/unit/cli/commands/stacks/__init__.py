"""Tests `cli.commands.stacks`."""
