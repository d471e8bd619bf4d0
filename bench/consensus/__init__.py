"""Measures writes to the Raft log and the store, compared with etcd.

Start with `__main__.py`. A member is one manager in its own process; `load.py` makes the writes.
"""
