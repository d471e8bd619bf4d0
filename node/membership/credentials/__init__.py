"""A node's identity, certificates and keys on disk.

Start with `identity.py`. Autolock encrypts a manager's keys with an unlock key that the user keeps.
"""
