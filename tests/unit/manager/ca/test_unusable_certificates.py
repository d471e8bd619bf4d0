import datetime as dt
import ssl

import pytest

from common.crypto.tls import Identity
from common.errors import Invalid
from common.model.cluster import ExternalCA
from manager.ca import certificates, external

NOW = dt.datetime.now(dt.UTC)
ROOT, KEY = certificates.new_root("c", NOW)
# A root certificate and a request with a key on the curve secp112r1, made by `openssl req`
UNSUPPORTED_ROOT = b"""-----BEGIN CERTIFICATE-----
MIIBIDCB7KADAgECAhR9FwflHPHsZi8WIPh0s8cV8MpprjAKBggqhkjOPQQDAjAM
MQowCAYDVQQDDAF4MB4XDTI2MTIyNDE2NDc0NFoXDTQ2MTIxOTE2NDc0NFowDDEK
MAgGA1UEAwwBeDAyMBAGByqGSM49AgEGBSuBBAAGAx4ABI/icrrkVPx2fGGTdjr9
JUTx3qYH3xIV3aXmfMSjUzBRMB0GA1UdDgQWBBQZPEZHbE4IoZqZ93CbGB+KFgLH
cTAfBgNVHSMEGDAWgBQZPEZHbE4IoZqZ93CbGB+KFgLHcTAPBgNVHRMBAf8EBTAD
AQH/MAoGCCqGSM49BAMCAyMAMCACDnkLQSiwc2vh6BhJtpOjAg56rWeAUWERMtVg
nybSTw==
-----END CERTIFICATE-----
"""
UNSUPPORTED_REQUEST = b"""-----BEGIN CERTIFICATE REQUEST-----
MHswRwIBADAMMQowCAYDVQQDDAF4MDIwEAYHKoZIzj0CAQYFK4EEAAYDHgAEj+Jy
uuRU/HZ8YZN2Ov0lRPHepgffEhXdpeZ8xKAAMAoGCCqGSM49BAMCAyQAMCECDnTk
qUnx3EwZLA8Kl4YoAg8AtanqmEj/zdidd5mXmTY=
-----END CERTIFICATE REQUEST-----
"""


def test_a_damaged_root_certificate_of_an_external_ca_is_refused() -> None:
    external.check([ExternalCA(url="https://ca/sign", ca_cert=ROOT.decode())])
    part = ssl.DER_cert_to_PEM_cert(ssl.PEM_cert_to_DER_cert(ROOT.decode())[:-30])
    for damaged in (part, ROOT.decode()[:-40], "<html>"):
        with pytest.raises(Invalid, match="external authority https://ca/sign: its root"):
            external.check([ExternalCA(url="https://ca/sign", ca_cert=damaged)])


def test_a_root_certificate_with_an_unsupported_key_is_refused() -> None:
    with pytest.raises(Invalid, match="the root certificate or its key cannot be read: Curve"):
        certificates.root_of("c", NOW, UNSUPPORTED_ROOT, b"")


def test_a_certificate_request_with_an_unsupported_key_is_refused() -> None:
    node = Identity("n1", "worker", "c")
    with pytest.raises(Invalid, match="the certificate request cannot be read: Curve"):
        certificates.sign(ROOT, KEY, UNSUPPORTED_REQUEST, node, NOW)
