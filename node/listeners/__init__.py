"""The daemon's sockets, from accepting a connection to handing it to a handler.

Start with `api_sockets.py` for clients, and `cluster_server.py` for nodes. A stranger is a peer
that has not shown a certificate yet; it gets strict limits.
"""
