"""Tests `cli.waiting`."""
