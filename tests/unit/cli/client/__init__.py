"""Tests `cli.client`."""
