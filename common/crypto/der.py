"""Reads lifetime, subject and public key of a certificate (RFC 5280, 4.1).

The package `cryptography` could do this, too, but would cost a daemon 15 MB of memory.
"""

import datetime as dt
import re
import ssl

from common.errors import Invalid

# The content ends at the next dash. Otherwise, each BEGIN without an END would search all the rest.
CERTIFICATE = re.compile(rb"-----BEGIN CERTIFICATE-----[^-]++-----END CERTIFICATE-----")

_VERSION = 0xA0  # tag of the version, an optional first field of the certificate
# Number of fields before the subject: serial number, algorithm, issuer, validity
_BEFORE_SUBJECT = 4


def from_pem(text: bytes) -> bytes:
    """Return the first certificate in `text` as DER.

    `text` may also have comments. Raises ValueError.
    """
    found = CERTIFICATE.search(text)
    return ssl.PEM_cert_to_DER_cert((found[0] if found else text).decode("ascii").strip())


def subject_and_key(certificate: bytes) -> tuple[bytes, bytes]:
    """Return subject and public key (DER) of a certificate (PEM).

    Raises Invalid if they cannot be found. The certificate itself is not checked.
    """
    try:
        body = _fields(certificate, _BEFORE_SUBJECT)
        subject, rest = body[: _end(body)], body[_end(body) :]
        return subject, rest[: _end(rest)]
    except (ValueError, IndexError) as error:
        raise Invalid(f"not a certificate: {error}") from error


def validity_period(certificate: bytes) -> tuple[dt.datetime, dt.datetime]:
    """Return start and end of the first certificate in a PEM text. Raises Invalid."""
    try:
        times = _inside(_fields(certificate, _BEFORE_SUBJECT - 1))
        return _time(_inside(times)), _time(_inside(times[_end(times) :]))
    except (ValueError, IndexError) as error:
        raise Invalid(f"not a certificate: {error}") from error


def _fields(certificate: bytes, skipped: int) -> bytes:
    body = _inside(_inside(from_pem(certificate)))
    for _ in range(skipped + (body[0] == _VERSION)):
        body = body[_end(body) :]
    return body


def _time(text: bytes) -> dt.datetime:
    if len(text) == len("YYMMDDHHMMSSZ"):  # the form for the years 1950 to 2049
        text = (b"19" if text >= b"50" else b"20") + text
    return dt.datetime.strptime(text.decode("ascii"), "%Y%m%d%H%M%S%z")


def _lengths(element: bytes) -> tuple[int, int]:
    """Return the length of an element's header (tag and length), and the length of its content."""
    first = element[1]
    if first < 0x80:
        return 2, first
    count = first & 0x7F
    return 2 + count, int.from_bytes(element[2 : 2 + count], "big")


def _end(element: bytes) -> int:
    return sum(_lengths(element))


def _inside(element: bytes) -> bytes:
    return element[_lengths(element)[0] : _end(element)]
