"""Waits for the cluster to finish a change, and shows the progress."""
