"""Runs restic, its servers and real databases."""
