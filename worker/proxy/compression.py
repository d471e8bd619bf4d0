"""HAProxy's rules that compress responses without delaying streams.

Before 2.8.1, the compressor keeps the last bytes of each piece until the next piece comes. So those
versions compress only responses with a Content-Length. HAProxy decides before any rule can change
the response, so such a request passes through its frontend twice:

    first pass     only compresses
    second pass    does all the rest, and marks a response without a length as already encoded
"""

from collections.abc import Iterator

from worker.proxy.haproxy_state import COMPRESSING, DIRECTORY

# Not all of text/: event streams have small pieces, which compression makes larger.
_TEXT_TYPES = (
    "text/html text/plain text/css text/javascript text/xml text/csv text/markdown image/svg+xml "
    "application/javascript application/x-javascript application/json application/ld+json "
    "application/manifest+json application/vnd.api+json application/xml application/xhtml+xml "
    "application/rss+xml application/atom+xml"
)
_SETTINGS = f"  compression algo gzip\n  compression type {_TEXT_TYPES}"
_FLUSHES = "version_atleast(2.8.1)"
_MARK = "shoal-stream"


def backend_lines(kind: str) -> Iterator[str]:
    """Yield the settings for a route's backend of this kind."""
    if kind in COMPRESSING:
        yield from (f".if {_FLUSHES}", _SETTINGS, ".endif")


def _socket(scheme: str) -> str:
    return f"{DIRECTORY}/sockets/gzip-{scheme}"


def first_pass_backend(scheme: str) -> str:
    """Return the section that leads back to the frontend, with the visitor's address.

    It keeps the visitor's version of HTTP, or a task with HTTP/2 would get no :authority.
    """
    return f"""\
.if !{_FLUSHES}
backend gzip-{scheme} from plain
  timeout server 24h
{_SETTINGS}
  http-request set-log-level silent
  http-response del-header Content-Encoding if {{ res.hdr(content-encoding) -m str {_MARK} }}
  use-server http2 if {{ fc_http_major 2 }}
  server http1 {_socket(scheme)} send-proxy-v2
  server http2 {_socket(scheme)} send-proxy-v2 proto h2 weight 0
.endif"""


def frontend_rules(scheme: str) -> str:
    """Return the rules of both passes. They follow the ACL `routed`, which sets txn.backend."""
    return f"""\
.if !{_FLUSHES}
  bind {_socket(scheme)} mode 600 accept-proxy name second
  acl second so_name -m str second
  acl compresses var(txn.backend) -m beg {" ".join(COMPRESSING)}
  acl decodes req.hdr(accept-encoding) -m found
  acl duplex req.hdr(upgrade) -m found
  acl duplex req.hdr(content-type) -m beg application/grpc
  acl marks bool(1),set-var(txn.first_pass) -m found
  acl unmarked res.hdr(content-length) -m found
  acl unmarked res.hdr(content-encoding) -m found
  http-request allow if routed compresses decodes !second !duplex marks
  http-response set-header Content-Encoding {_MARK} if second !unmarked
.endif"""


def choose_backend(scheme: str) -> str:
    """Return the rule that ends the first pass. It precedes the others that choose a backend."""
    return f"""\
.if !{_FLUSHES}
  use_backend gzip-{scheme} if {{ var(txn.first_pass) -m found }}
.endif"""
