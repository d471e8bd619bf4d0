"""Installs, runs, damages and removes the daemon of a machine."""
