"""TLS, certificate requests, and the encryption of stored data.

Start with `tls.py` for connections, and `encryption.py` for data. OpenSSL does the cryptography;
the daemon itself avoids the package `cryptography`, to save memory.
"""
