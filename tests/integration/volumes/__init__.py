"""Moves, lists and removes the volumes of a cluster's nodes."""
