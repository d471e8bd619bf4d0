"""Recent events and resource usage, for `shoal why`, `shoal top` and the console.

Start with `timeline.py`. The history is bounded, and is not part of the Raft log.
"""
