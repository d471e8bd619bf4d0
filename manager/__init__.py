"""Keeps the desired state of the cluster, and decides which node runs each task.

Start with `manager.py`. All managers hold the store, which Raft replicates; only the leader runs
the control loops and the dispatcher (`components.py`).
"""
