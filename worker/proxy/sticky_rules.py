"""HAProxy's rules that keep a visitor with one task on all sticky routes of a service.

The service's cookie has a hash of the task's address, so each node calculates the same. HAProxy
cannot read a cookie whose name is in a map. So it looks up the values of all cookies.

HAProxy's own cookie is for one route, because its hash includes the port. It counts if there is no
other: for proxies and visitors of 0.6.0, and behind a CDN that passes on only this name.
"""

from collections.abc import Iterator

from worker.proxy.haproxy_state import COOKIE, COOKIE_BYTES, STICKY, TASKS, map_file_path


def _option(name: str) -> str:
    return f"var(txn.backend),map({map_file_path(name)})"


# Services that share a host must not overwrite each other's cookie.
_ROUTE_COOKIE = rf"""  cookie {COOKIE} insert indirect nocache httponly dynamic
  dynamic-cookie-key {COOKIE}
  http-after-response set-var(txn.scope) {_option("sticky")}
  http-after-response replace-header Set-Cookie '^({COOKIE}=[^;]*; path=)/(.*)' \
'\1%[var(txn.scope)]\2'""".replace("\\\n", "")

# Tasks do not get the cookie, because their caches would pass on each request that has one.
_READ = f"""\
  acl remembered req.cook,concat(/,txn.backend),map({map_file_path(TASKS)},none),\
set-var(txn.found) -m sub :
  acl has_cookie req.fhdr(cookie) -m sub {COOKIE}-
  http-request set-var(txn.server) var(txn.found) if remembered
  http-request set-var(txn.scheme) req.hdr(X-Forwarded-Proto),lower
  http-request set-header Cookie \
'%[req.fhdr(cookie),regsub("(^|; *){COOKIE}-[0-9a-f]+=[^;]*",,g),ltrim("; ")]' \
if has_cookie {{ req.fhdr_cnt(cookie) eq 1 }}
  http-request del-header Cookie if {{ req.fhdr_cnt(cookie) eq 1 }} {{ req.fhdr(cookie) -m len 0 }}
  use-server %[var(txn.server)] if {{ var(txn.server) -m found }}"""

_SET_COOKIE = (
    "  http-after-response add-header Set-Cookie "
    "'%[var(txn.cookie)]=%[var(txn.value)]; path=/%[var(txn.domain)]; HttpOnly"
)
# A browser drops a cookie whose domain is a public suffix. It then comes back with the route's
# cookie alone, is not `balanced`, and gets one for its host.
# Calls from another site need `SameSite=None`. Browsers that block third-party cookies keep only a
# partitioned one. That alone would not do: the app's own session may be the same for all sites.
_WRITE = f"""\
  acl stays srv_name,strcmp(txn.server) -m int 0
  acl balanced res.cook({COOKIE}) -m found
  acl moves var(txn.value) -m found
  acl secure_cookie var(txn.scheme) -m str https
  http-after-response set-var(txn.cookie) {_option("cookie")} unless stays
  http-after-response set-var(txn.value) \
srv_name,field(1,:),concat(,txn.cookie),sha2,bytes(0,{COOKIE_BYTES}),hex unless stays
  http-after-response set-var(txn.domain) '{_option("domain")},regsub(^,"; domain=")' \
if moves balanced
{_SET_COOKIE}' if moves !secure_cookie
{_SET_COOKIE}; Secure; SameSite=None' if moves secure_cookie
{_SET_COOKIE}; Secure; SameSite=None; Partitioned' if moves secure_cookie
  http-after-response add-header Cache-Control private \
if moves !{{ res.hdr(cache-control) -i private no-store }}"""


def backend_lines(kind: str) -> Iterator[str]:
    """Yield the rules for a route's backend of this kind."""
    if kind in STICKY:
        yield from (_ROUTE_COOKIE, _READ, _WRITE)
