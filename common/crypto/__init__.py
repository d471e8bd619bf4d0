"""TLS, certificate requests, and the encryption of stored data.

Start with `tls.py` for connections, and `encryption.py` for data. The package `cryptography` is
imported only where it is used, to save memory.
"""
