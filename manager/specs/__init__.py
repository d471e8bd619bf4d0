"""Reads the meaning of specs, for the API and the control loops alike.

Start with `extensions.py`, which parses the labels `shoal.*`. A task is dirty if its spec differs
from that of its service in a way that needs a new task (`outdated_tasks.py`).
"""
