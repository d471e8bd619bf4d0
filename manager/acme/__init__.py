"""Gets and renews the certificates of routes from a certificate authority, by ACME (RFC 8555).

Start with `renewal_schedule.py`, which decides the next step for a host name; `issuer.py` takes the
steps. An *order* asks the authority for one certificate. The authority then sends a *challenge* to
the name, which every proxy can answer. The *probe* is a challenge that the leader sends itself
first. A *visit* is a request by HTTPS from outside, which shows what a CDN makes of the name.
"""
