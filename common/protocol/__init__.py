"""The messages that nodes send each other.

Start with `dispatcher.py`: an agent opens a session, gets assignments, and reports statuses. Nodes
of different releases talk to each other, so new fields need defaults.
"""
