"""Keeps the kernel's network state in line with the containers and the endpoint table.

Start with `controller.py`, which the engine and the agent call. `dataplane.py` makes the changes in
a thread, and `drift_auditor.py` repairs what other programs have changed.
"""
