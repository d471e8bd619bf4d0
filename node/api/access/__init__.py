"""Who sends a request, and whether that client's role allows it.

Start with `authorization.py`, which every route passes. `required_roles.py` has the least role of
each route. What a client may see and change in the store is decided in `manager/access`.
"""
