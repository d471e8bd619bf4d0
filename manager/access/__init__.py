"""What a client with a role may see and change, and the certificates that give roles.

Start with `store_guard.py`, through which the store shows its state to a caller and has each of the
caller's transactions judged. An *access* is a named client certificate with a role and stacks.
"""
