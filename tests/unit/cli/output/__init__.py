"""Tests `cli.output`."""
