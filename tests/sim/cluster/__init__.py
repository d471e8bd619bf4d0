"""Tests on the simulated cluster."""
