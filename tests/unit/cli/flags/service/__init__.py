"""Tests `cli.flags.service`."""
