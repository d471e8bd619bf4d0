"""Returns the files from which a new process of HAProxy reads its state. Does no I/O.

Names that users chose are only in maps and the list of certificates, never in the configuration.
"""

from collections.abc import Iterator, Mapping

from common.model.certificates import CHALLENGE_PATH, TOKEN_PATTERN
from common.model.routes import MARK, NO_ROUTE, NO_TASK, PORTS
from worker.proxy.plan import (
    CRT_LIST,
    DIRECTORY,
    SERVER_OPTIONS,
    Pem,
    State,
    certificate_name,
    map_path,
)

CONFIG = "haproxy.cfg"
KEEP_ALIVE_S = 75  # longer than the 60 s after which most load balancers close idle connections

_FIXED = f"""\
  stats socket {DIRECTORY}/sockets/admin mode 600 level admin
  fd-hard-limit 131072
  ssl-load-extra-files none
  log stdout format raw local0 info

defaults
  mode http
  timeout connect 2s
  timeout http-request 30s
  timeout http-keep-alive {KEEP_ALIVE_S}s
  timeout client 5m
  timeout server 5m
  timeout tunnel 24h
  timeout client-fin 30s
  retries 3
  option redispatch 1
  balance roundrobin
  http-error status 503 content-type text/plain hdr {MARK} {NO_TASK} string "No task answers.\\n"

backend unknown
  http-request return status 404 content-type text/plain hdr {MARK} {NO_ROUTE} \
string "No route has this name.\\n"
"""

# HAProxy formats an address slowly, so a connection does that once, instead of `option forwardfor`.
_FRONTEND = f"""\
  log global
  option httplog
  option dontlog-normal
  option dontlognull
  option http-ignore-probes
  option idle-close-on-response
  acl challenge path_beg {CHALLENGE_PATH}
  acl token path_reg '^{CHALLENGE_PATH.replace(".", "[.]")}{TOKEN_PATTERN}$'
  acl account str(thumbprint),map({map_path("acme")}) -m found
  tcp-request session set-var(sess.client) src,lower
  http-request return status 200 content-type text/plain lf-string \
"%[path,field(4,/)].%[str(thumbprint),map({map_path("acme")})]" if challenge token account
  http-request set-var(txn.host) req.hdr(host),field(1,:/),rtrim(.),lower
  http-request set-var(txn.path) path"""

_TRUST = f"""\
  acl trusted var(sess.trusted) -m found
  acl was_secure req.hdr(X-Forwarded-Proto) -i https
  tcp-request session set-var(sess.trusted) src,map_ip({map_path("trusted")})"""


def _frontend(scheme: str, *, trusts: bool) -> Iterator[str]:
    """Yield the lines for http or https. `trusts` says whether any address may forward requests.

    Each condition costs about 0.3 % of a request's time, so those with a known result are left out.
    """
    tls = f" ssl crt-list {CRT_LIST} strict-sni alpn h2,http/1.1" if scheme == "https" else ""
    yield from (f"frontend {scheme}", f'  bind "${scheme.upper()}" v6only{tls}', _FRONTEND)
    if trusts:
        yield _TRUST
    for header in ("x-forwarded- -m beg", "forwarded", "x-real-ip"):
        yield f"  http-request del-header {header}" + " unless trusted" * trusts
    # From here on, only requests from trusted addresses can be `was_secure`.
    if not tls:
        yield f"  acl secure var(txn.host),map({map_path('secure')}) -m found"
        redirect = "  http-request redirect scheme https code 308 if secure !challenge"
        yield redirect + " !was_secure" * trusts
    if trusts:
        yield f"  http-request set-header X-Forwarded-Proto {scheme} unless was_secure"
    else:
        yield f"  http-request add-header X-Forwarded-Proto {scheme}"
    yield "  http-request add-header X-Forwarded-For %[var(sess.client)]"
    name = "var(txn.host),concat(,txn.path,/)"
    yield f"  use_backend %[{name},map_beg({map_path('routes')},unknown)]"


def files(state: State, pems: Mapping[str, Pem], token: str, *, ipv6: bool) -> dict[str, bytes]:
    """Return the files by name. A process that has read them shows `token` as its description."""
    lines = ["global", f"  description {token}"]
    for name, port in zip(("HTTP", "HTTPS"), PORTS, strict=True):
        lines.append(f"  setenv {name} :{port}" + f",:::{port}" * ipv6)
    lines.append(_FIXED)
    for scheme in ("http", "https"):
        lines += _frontend(scheme, trusts=bool(state.maps["trusted"]))
    for backend in (f"r{number}" for number in range(state.size)):
        lines.append(f"backend {backend}")
        lines += (f"  server {at} {at} {SERVER_OPTIONS}" for at in state.servers.get(backend, ()))
    texts = {
        CONFIG: lines,
        "crt-list": [f"{DIRECTORY}/files/{certificate_name(h)} {h}" for h in state.certificates],
        **{
            f"{name}.map": [f"{key} {value}" for key, value in entries.items()]
            for name, entries in state.maps.items()
        },
    }
    found = {name: "".join(f"{line}\n" for line in text).encode() for name, text in texts.items()}
    return found | {certificate_name(host): pems[host].data for host in state.certificates}
