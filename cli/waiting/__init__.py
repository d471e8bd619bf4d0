"""Waits for the cluster to finish a change, shows the progress, and decides the exit code."""
