"""Finds out which nodes are lost. The rules are in `liveness.py`."""
