"""The local web server of `shoal console`: it serves the page, and forwards its requests.

Start with `server.py`. Upstream is the daemon. The page's source is in the top directory `console`.
"""
