"""The daemon `shoald`. It is the only package that knows both `manager` and `worker`.

Start with `main.py`, then `daemon.py`. A node always runs a worker, and a manager while it has that
role.
"""
