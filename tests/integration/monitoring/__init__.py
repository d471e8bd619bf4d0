"""Tests what a cluster reports about itself."""
