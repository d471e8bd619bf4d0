"""The Raft consensus algorithm, with its files on disk.

Start with `core.py`, a state machine without I/O, then `node.py`, which drives it. The write-ahead
log (WAL) holds entries, and a snapshot replaces the old ones. docs/design/raft.md gives the
reasons.
"""
