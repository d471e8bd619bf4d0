"""The container engine: create, start, stop, exec, health checks and events.

Start with `engine.py`, then `lifecycle.py`. The processes are children of the shim
(`worker.runtime`), so they outlive the daemon; `live_restore.py` finds them again.
"""
