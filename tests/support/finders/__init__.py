"""Searches for faults with generated inputs."""
