"""Reads and unpacks the tar archives of layers, which may be hostile.

Start with `unpack.py`, which runs in its own process. A whiteout is an entry that deletes a file of
a lower layer.
"""
