"""What all handlers of the API share: routes, parameters, streams and API versions.

Start with `route.py`. Handlers know only the newest version; `api_versions.py` adapts to older
clients. A hijacked connection carries raw streams after its HTTP request.
"""
