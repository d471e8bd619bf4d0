"""Tests `cli.commands.services`."""
