"""The audit log: who has changed what, who has run which command, and who was refused.

Start with `change_recorder.py`, which adds to each transaction of a client the records of its
changes. `diff.py` words them without secret values, `storage.py` keeps the records in the store
within a fixed size, and `search.py` reads them. Other requests come from `node/api/audit`.
"""
