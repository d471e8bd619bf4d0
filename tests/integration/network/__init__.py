"""Tests names and connections between containers and nodes."""
