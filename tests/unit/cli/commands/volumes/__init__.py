"""Tests `cli.commands.volumes`."""
