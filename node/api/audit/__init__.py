"""Records the requests that no transaction of the store records, and serves the audit log.

Start with `recording.py`, which every route passes. `acts.py` says what a route does, and
`subject.py` to which object. The log itself is in `manager/audit`.
"""
