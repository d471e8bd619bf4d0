"""The cluster's objects in memory, changed only by entries of the Raft log.

Start with `store.py`. A view is an immutable state; a transaction (`Tx`) collects changes, and
becomes one entry; a watch gets the events of committed changes.
"""
