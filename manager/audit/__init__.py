"""The audit log: who has changed what, who has run which command, and who was refused.

Start with `changes.py`, which adds to each transaction of a client the records of its changes.
`difference.py` words them without secret values, `pages.py` keeps the records in the store within
a fixed size, and `search.py` reads them. Other requests come from `node/api/audit`.
"""
