"""The systems for which the Debian package contains compiled libraries."""

PYTHONS = ("3.11", "3.12", "3.13", "3.14", "3.15")
GLIBC = "2.36"  # as in Debian 12, the oldest supported release
