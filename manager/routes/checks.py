"""Refuses routes that could not work, or would harm other routes."""

from collections.abc import Iterable, Sequence

from common.crypto import server_certificate
from common.errors import Conflict, Invalid
from common.model import extension_labels, routes
from common.model.secret import Secret
from common.model.service import Service, ServiceSpec
from manager.routes import proxy_service
from manager.routes.listing import ServiceRoute, own_secret, routes_of
from manager.specs import defaults, extensions
from manager.store.view import View


def check(view: View, services: Sequence[Service]) -> None:
    """Check the routes and ports of the changed `services`. Raises Invalid and Conflict."""
    own = [route for service in services for route in routes_of(service)]
    for service in services:
        _check_labels(service.spec)
    if own:
        changed = {service.id for service in services}
        others = (one for one in view.find(Service, routed=True) if one.id not in changed)
        _check_names(view, [route for other in others for route in routes_of(other)], own)
        _check_certificates(view, own)
    if proxy_service.find(view) is not None:
        _check_ports(view, services, has_routes=bool(own))


def _check_labels(spec: ServiceSpec) -> None:
    label = extension_labels.ROUTE
    if extension_labels.ROUTE_TRUSTED in spec.labels and not proxy_service.is_proxy(spec):
        raise Invalid(
            f"label {extension_labels.ROUTE_TRUSTED} of {spec.name} counts for all routes; set it "
            f"on the service {routes.PROXY}"
        )
    if label not in spec.labels:
        if extension_labels.ROUTE_CERT in spec.labels:
            raise Invalid(f"service {spec.name} has {extension_labels.ROUTE_CERT}, but no {label}")
    elif spec.mode.is_job or spec.name == routes.PROXY:
        raise Invalid(f"label {label} is not for jobs or the proxy; remove it from {spec.name}")
    elif any(wish.target == "host" for wish in spec.task_template.networks):
        raise Invalid(f"the proxy cannot reach {spec.name} on network host; use another network")


def _check_names(view: View, others: Iterable[ServiceRoute], own: Sequence[ServiceRoute]) -> None:
    """A host belongs to one stack, and has one certificate. A path belongs to one service."""
    hosts: dict[str, list[ServiceRoute]] = {route.host: [] for route in own}
    for other in others:
        if other.host in hosts:
            hosts[other.host].append(other)
    for route in own:
        for other in hosts[route.host]:
            if other.stack != route.stack:
                owner = f"stack {other.stack}" if other.stack else "no stack"
                raise Conflict(
                    f"host {route.host} is in use by service {other.service.spec.name}, which "
                    f"belongs to {owner}; choose another name, or remove it there"
                )
            if other.path == route.path:
                raise Conflict(
                    f"route {route.name} leads to service {other.service.spec.name} already; give "
                    f"{route.service.spec.name} another host or path"
                )
            if route.cert and other.cert and own_secret(view, route) != own_secret(view, other):
                raise Conflict(
                    f"host {route.host} has the certificate {other.cert} by service "
                    f"{other.service.spec.name}; name the same secret, or none"
                )
        hosts[route.host].append(route)


def _check_certificates(view: View, own: Iterable[ServiceRoute]) -> None:
    read: dict[str, server_certificate.ServerCertificate] = {}
    for route in (route for route in own if route.cert):
        what = f"label {extension_labels.ROUTE_CERT} of {route.service.spec.name}"
        secret = own_secret(view, route)
        if secret is None:
            raise Invalid(
                f"{what}: secret {route.cert[:80]!r} not found; create it with: cat fullchain.pem "
                "privkey.pem | shoal secret create NAME -"
            )
        try:
            found = read.get(secret.id) or server_certificate.read(secret.spec.data)
        except Invalid as error:
            raise Invalid(f"{what}: secret {secret.spec.name} is unusable: {error}") from error
        read[secret.id] = found
        if not found.covers(route.host):
            names = ", ".join(found.names[:5]) or "no host"
            raise Invalid(f"{what}: secret {secret.spec.name} is for {names}, not {route.host}")


def _check_ports(view: View, services: Iterable[Service], *, has_routes: bool) -> None:
    for service in view.find(Service) if has_routes else services:
        if service.pending_delete or proxy_service.is_proxy(service.spec):
            continue
        for port in defaults.endpoint_ports(service.spec):
            if port.protocol == "tcp" and port.published_port in routes.PORTS:
                spare = not any(map(routes_of, view.find(Service, routed=True)))
                raise Conflict(
                    f"service {service.spec.name} publishes port {port.published_port}, but routes "
                    "need ports 80 and 443 of every node; publish another port, or "
                    + (f"run: shoal service rm {routes.PROXY}" if spare else "use no routes")
                )


def check_removal(view: View, service: Service) -> None:
    """Raise Conflict if `service` is the proxy, and routes need it."""
    if proxy_service.is_proxy(service.spec):
        for other in filter(routes_of, view.find(Service, routed=True)):
            raise Conflict(
                f"service {routes.PROXY} serves the routes of {other.spec.name}; remove all labels "
                f"{extension_labels.ROUTE} first"
            )


def users_of(view: View, secret: Secret) -> list[Service]:
    """Return the services that have `secret` as the certificate of their routes."""
    return [
        service
        for service in view.find(Service, routed=True)
        if extensions.parse_stored(service.spec).cert
        and any(own_secret(view, route) == secret for route in routes_of(service)[:1])
    ]
