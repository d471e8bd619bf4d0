"""Tests `cli.host_check`."""
