"""Queries of the store that the API, the control loops and the diagnosis share. They do no I/O.

Start with `lookup.py`, which finds objects by name or id; `visibility.py` says what a caller sees.
"""
