"""Tests `cli.output.views`."""
