"""The container runtime: starts processes in namespaces and cgroups, and follows them.

Start with `shim_client.py`, the daemon's side. The shim is the parent of all containers; `plan.py`
describes what it starts. Running shims of earlier releases load `foreign.py`, so it stays here.
"""
