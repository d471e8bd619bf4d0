"""Tests `cli.flags`."""
