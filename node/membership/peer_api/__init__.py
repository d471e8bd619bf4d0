"""The requests that a node answers for other nodes.

Start with `cluster_listener.py`. Each route checks the role in the caller's certificate.
"""
