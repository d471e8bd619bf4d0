"""Reads containers' log files, and forwards their lines to log drivers.

Start with `file_reader.py`. The shim writes the files. A follower gets each line once, also across
a rotation.
"""
