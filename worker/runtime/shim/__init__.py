"""The shim: one process that is the parent of all containers of a node, and outlives the daemon.

Start with `shim.py`. It holds the containers' streams, writes their logs and records their exit
codes. By a renewal, it takes the code of a new release while they run. Names in code and on disk
also call it the shim.
"""
