"""Backs up and restores volumes and whole clusters."""
