"""Records the requests that no transaction of the store records, and serves the audit log.

Start with `middleware.py`, which every route passes. `route_actions.py` says what a route does, and
`request_target.py` to which object. The log itself is in `manager/audit`.
"""
