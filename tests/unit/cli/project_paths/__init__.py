"""Tests `cli.project_paths`."""
