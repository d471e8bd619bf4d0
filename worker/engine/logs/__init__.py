"""Reads containers' log files, and forwards their lines to log drivers.

Start with `reader.py`. The shim writes the files. A follower gets each line once, also across a
rotation.
"""
