"""Tests `cli.backups`."""
