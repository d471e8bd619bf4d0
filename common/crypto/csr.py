"""Creates a node's key, and the request for a certificate of this key.

`cryptography` is loaded only at the first call, because a daemon rarely needs it.
"""


def new_csr() -> tuple[bytes, bytes]:
    """Return a new P-256 key and a certificate request for it, both as PEM.

    The request has no name, because the authority decides which name the certificate gets.
    """
    from cryptography import x509
    from cryptography.hazmat.primitives import hashes, serialization
    from cryptography.hazmat.primitives.asymmetric import ec

    key = ec.generate_private_key(ec.SECP256R1())
    request = x509.CertificateSigningRequestBuilder().subject_name(x509.Name([]))
    pem = serialization.Encoding.PEM
    key_pem = key.private_bytes(
        pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return key_pem, request.sign(key, hashes.SHA256()).public_bytes(pem)
