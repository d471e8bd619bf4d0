"""Draws a form of route, its options and its traffic, and says which labels they need."""

import dataclasses
import random
from typing import NamedTuple


class Form(NamedTuple):
    host: str  # in the label
    path: str
    asked: str  # the host that the visitor names
    before: str = ""  # another host of the same service


FORMS = {
    "host": Form("a.test", "", "a.test"),
    "path": Form("a.test", "/app/v1", "a.test"),
    "wildcard": Form("*.a.test", "", "x.a.test"),
    "wildcard-path": Form("*.a.test", "/app", "x.a.test"),
    "second-host": Form("b.a.test", "", "b.a.test", before="a.test"),
    "international": Form("bücher.a.test", "", "xn--bcher-kva.a.test"),
}
OPTIONS = {
    "compress": "on",
    "sticky": "on",
    "strip": "on",
    "password": "login",
    "allow": "127.0.0.0/8",
    "rate_limit": "1000/m",
    "timeout": "30m",
    "hsts": "1d",
    "log": "on",
}
# For the service's other route. None of them may reach the route under test.
_FOREIGN = {
    "compress": "on",
    "sticky": "on",
    "strip": "on",
    "password": "login",
    "allow": "192.0.2.1",
    "rate_limit": "1/h",
    "protocol": "grpcs",
}
# Whose labels the options are. With "override", the foreign ones are the service's defaults.
_SCOPES = ("service", "service", "route", "override")
KINDS = ("page", "stream", "websocket", "grpc", "upload", "download")
TYPES = ("text/plain", "text/html", "application/json", "text/event-stream", "video/mp4")
# "https-h2" has the label https, and its task offers HTTP/2.
_HTTP1_PROTOCOLS = ("http", "https")
_HTTP2_PROTOCOLS = ("https-h2", "h2c", "grpc", "grpcs")
# How HAProxy has learnt of the route, or when it reloads
_LOADS = ("socket", "files", "reload-while-idle", "reload-midway")


@dataclasses.dataclass(frozen=True, kw_only=True)
class Case:
    traffic: tuple[str, ...]  # the second kind begins and ends in the middle of the first
    form: str = "host"
    options: tuple[str, ...] = ()
    scope: str = "service"
    protocol: str = "http"
    secure: bool = False
    http2: bool = False  # of the visitor
    load: str = "socket"
    content_type: str = "text/plain"
    trusts: bool = False  # the proxy has trusted addresses
    updating: bool = False  # the route has two releases, and the visitor asks for a file
    seed: int = 0  # for the pieces

    @property
    def task_has_http2(self) -> bool:
        return self.protocol in _HTTP2_PROTOCOLS

    @property
    def task_has_tls(self) -> bool:
        return self.protocol in ("https", "https-h2", "grpcs")


def draw(seed: int) -> Case:
    rng = random.Random(seed)
    first = rng.choice((*KINDS, "stream", "upload", "download"))
    traffic = (first, rng.choice(KINDS)) if rng.random() < 0.7 else (first,)
    has_grpc = "grpc" in traffic
    protocols = _HTTP2_PROTOCOLS + _HTTP1_PROTOCOLS * (0 if has_grpc else 2)
    form = rng.choice(list(FORMS))
    options = [name for name in OPTIONS if rng.random() < (0.5 if name == "compress" else 0.2)]
    if "strip" in options and not FORMS[form].path:
        options.remove("strip")
    content_type = rng.choice(TYPES)
    return Case(
        traffic=traffic,
        form=form,
        options=tuple(options) if rng.random() < 0.85 else (),
        scope=rng.choice(_SCOPES),
        protocol=rng.choice(protocols),
        secure=rng.random() < 0.5,
        http2=has_grpc or rng.random() < 0.6,
        load=rng.choice(_LOADS),
        content_type=content_type,
        trusts=rng.random() < 0.2,
        # During an update, HTML in place of a file means that the file is missing.
        updating=content_type != "text/html" and rng.random() < 0.15,
        seed=seed,
    )


def labels(case: Case, port: int) -> dict[str, str]:
    """Return the service's labels, by what follows shoal.route in their names."""
    form = FORMS[case.form]
    own = {name: OPTIONS[name] for name in case.options}
    if case.protocol != "http":
        own["protocol"] = case.protocol.removesuffix("-h2")
    found = {"cert": "tls"} if case.secure else {}
    routes = [f"{form.before}:{port}"] if form.before else []
    route = f"{form.host}{form.path}:{port}"
    if case.scope == "service":
        return found | own | {"": ",".join([*routes, route])}
    if "hsts" in own:  # it is the same for all routes of a host
        found["hsts"] = own.pop("hsts")
    if case.scope == "route":
        found |= {f"other.{name}": value for name, value in _FOREIGN.items()}
    else:
        found |= _FOREIGN
        own = dict.fromkeys(_FOREIGN, "off") | {"protocol": "http"} | own
    routes += f"own={route}", f"other={form.host}{form.path}/admin:1"
    return found | {f"own.{name}": value for name, value in own.items()} | {"": ",".join(routes)}
