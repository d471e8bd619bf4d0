"""Tests `cli.commands`."""
