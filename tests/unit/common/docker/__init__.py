"""Tests `common.docker`."""
