"""Refuses routes that could not work, or would harm other routes."""

import functools
import itertools
from collections.abc import Iterable, Sequence
from ipaddress import IPv4Network, IPv6Network, collapse_addresses

from common.crypto import server_certificate
from common.errors import Conflict, Invalid
from common.model import extension_labels, proxy_network, route_label, routes
from common.model.caller_context import non_admin_caller
from common.model.secret import Secret
from common.model.service import Service, ServiceSpec
from common.protocol import route_options
from manager.queries import visibility
from manager.routes import error_page, proxy_service, route_password
from manager.routes.listing import ServiceRoute, certificate_secret, resolve_secret, service_routes
from manager.specs import defaults
from manager.store.view import View

_FREE_PORTS = f"first remove all routes, and run: shoal service rm {proxy_network.PROXY}"


def check_routes(view: View, services: Sequence[Service]) -> None:
    """Check the routes and ports of the changed `services`. Raises Invalid and Conflict."""
    own = [route for service in services for route in service_routes(service)]
    for service in services:
        _check_labels(service.spec)
        if service_routes(service):
            _check_options(view, service)
            error_page.check_service(view, service)
    if own:
        changed = {service.id for service in services}
        others = (one for one in view.find(Service, routed=True) if one.id not in changed)
        existing = [route for other in others for route in service_routes(other)]
        _check_names(view, existing, own)
        _check_wildcards(existing, own)
        _check_redirects(existing, own)
        _check_certificates(view, own)
    if proxy_service.find(view) is not None:
        _check_ports(view, services, has_routes=bool(own))


def idle_publish_label(spec: ServiceSpec) -> str | None:
    """Return the value of shoal.publish.at if it has no port, and so seems to cover a route."""
    if extension_labels.ROUTE not in spec.labels or defaults.endpoint_ports(spec):
        return None
    return spec.labels.get(extension_labels.PUBLISH_AT)


def check_publish_label(spec: ServiceSpec, earlier: Iterable[ServiceSpec]) -> None:
    """Raise Invalid for a new label that covers nothing. Release 0.5.0 has stored such labels."""
    value = idle_publish_label(spec)
    if value is None or value in map(idle_publish_label, earlier):
        return
    raise Invalid(
        f"label {extension_labels.PUBLISH_AT} of {spec.name} is for published ports, and does "
        f"not cover routes; remove it, and name the visitors in {extension_labels.ROUTE_ALLOW}"
    )


def check_secrets_visible(view: View, spec: ServiceSpec, old: Service | None) -> None:
    """Raise Invalid if a restricted sender newly names a secret that is missing or hidden.

    The later checks of the secret's content would tell the two apart.
    """
    had = route_options.secret_references(old.spec.labels) if old else []
    for label in route_options.secret_references(spec.labels):
        if label in had or non_admin_caller() is None:
            continue
        secret = resolve_secret(view, Service(id="", spec=spec), label.text)
        if secret is None or not visibility.may_access_audited(secret):
            # The value is not shown, because it may be a password instead of a secret's name.
            raise Invalid(
                f"label {label.key} of {spec.name}: the secret is not found; create it first"
                f"{visibility.restricted_role_hint()}"
            )


def _check_labels(spec: ServiceSpec) -> None:
    label = extension_labels.ROUTE
    if extension_labels.ROUTE_TRUSTED in spec.labels and not proxy_network.is_proxy(spec):
        raise Invalid(
            f"label {extension_labels.ROUTE_TRUSTED} of {spec.name} applies to all routes; set it "
            f"on the service {proxy_network.PROXY}"
        )
    if label not in spec.labels:
        for option in route_options.option_labels(spec.labels):
            raise Invalid(f"service {spec.name} has {option.key}, but no {label}")
    elif spec.mode.is_job or spec.name == proxy_network.PROXY:
        raise Invalid(f"label {label} is not for jobs or the proxy; remove it from {spec.name}")
    elif any(attachment.target == "host" for attachment in spec.task_template.networks):
        raise Invalid(f"the proxy cannot reach {spec.name} on network host; use another network")


def _check_options(view: View, service: Service) -> None:
    listed = service_routes(service)
    _check_strip(service, listed)
    _check_own_redirects(service, listed)
    _check_hosts_agree(service, listed)
    _check_no_way_around(service, listed)
    for label in route_options.references(service.spec.labels, extension_labels.ROUTE_PASSWORD):
        secret = resolve_secret(view, service, label.text)
        if secret is None:
            # The value is not shown, because it may be a password instead of a secret's name.
            raise Invalid(
                f"label {label.key} of {service.spec.name}: the secret is not found; "
                "create it with: echo USER:PASSWORD | shoal secret create NAME -, and give the "
                "label that NAME"
            )
        _check_password(service, label.key, secret)


def _check_strip(service: Service, listed: Sequence[ServiceRoute]) -> None:
    for label in route_options.option_labels(service.spec.labels):
        if label.option != extension_labels.ROUTE_STRIP or label.text == route_options.OFF:
            continue
        if not any(route.path for route in listed if label.group in ("", route.group)):
            which = f" with the name {label.group}" if label.group else ""
            raise Invalid(
                f"label {label.key} of {service.spec.name}: no route{which} has a path to strip; "
                "write one such as example.com/api:8000, or remove the label"
            )


def _check_own_redirects(service: Service, listed: Sequence[ServiceRoute]) -> None:
    taken = {route.name: extension_labels.ROUTE for route in listed if not route.redirect}
    redirects = [route for route in listed if route.redirect]
    for count, route in enumerate(redirects, 1):
        label = route.label_of(extension_labels.ROUTE_REDIRECT)
        what = f"label {label} of {service.spec.name}"
        if route.redirect.startswith(routes.WILDCARD):
            raise Invalid(
                f"{what} leads to the first host of {route.group or extension_labels.ROUTE}, which "
                "is a wildcard; put an exact name first"
            )
        if taken.setdefault(route.name, label) != label:
            raise Invalid(f"{what}: {route.name} is in {taken[route.name]} too; name it once")
        if count > route_label.ROUTES_MAX:
            raise Invalid(f"{what}: redirect {route_label.ROUTES_MAX} hosts at most in a service")


def _check_hosts_agree(service: Service, listed: Sequence[ServiceRoute]) -> None:
    """A handshake knows no path, and a browser keeps HSTS for the whole host."""
    first_of_host: dict[str, ServiceRoute] = {}
    for route in listed:
        first = first_of_host.setdefault(route.host, route)
        for option, differs in (
            (extension_labels.ROUTE_CERT, route.cert.lower() != first.cert.lower()),
            (extension_labels.ROUTE_HSTS, route.settings.hsts_s != first.settings.hsts_s),
        ):
            if differs:
                label = max(route.label_of(option), first.label_of(option), key=len)
                raise Invalid(
                    f"label {label} of {service.spec.name} applies to a whole host, but "
                    f"{first.name} and {route.name} would differ; give both the same value, or "
                    f"use {option}"
                )


def _check_no_way_around(service: Service, listed: Sequence[ServiceRoute]) -> None:
    """A route that strips its path leads to every path of its port, also to a protected one."""
    for locked, other in itertools.product(listed, [route for route in listed if route.strips]):
        if locked.strips or other.port != locked.port or not _share_host(locked, other, listed):
            continue
        is_same_password = locked.password.lower() == other.password.lower()
        for option, is_lacking in (
            (extension_labels.ROUTE_PASSWORD, locked.password and not is_same_password),
            (extension_labels.ROUTE_ALLOW, _admits_others(other, locked)),
        ):
            if is_lacking:
                raise Invalid(
                    f"label {locked.label_of(option)} of {service.spec.name} would not protect "
                    f"{locked.name}, because {other.name}{locked.path} is stripped to the same "
                    f"path; protect {other.name} in the same way, or do not strip it"
                )


def _share_host(one: ServiceRoute, other: ServiceRoute, listed: Sequence[ServiceRoute]) -> bool:
    """Whether requests with the same host can reach both routes."""
    if one.host == other.host:
        return True
    wide, exact = (one, other) if one.host.startswith(routes.WILDCARD) else (other, one)
    if wide.host != routes.wildcard_for_host(exact.host):
        return False
    preferred = (route.path for route in listed if route.host == exact.host)
    return not any(f"{wide.path}/".startswith(f"{path}/") for path in preferred)


def _admits_others(route: ServiceRoute, locked: ServiceRoute) -> bool:
    """Whether `route` allows an address that `locked` refuses."""
    own, allowed = route.settings.allow, locked.settings.allow
    if not allowed or own == allowed:
        return False
    return not own or _merged_ranges(own + allowed) != _merged_ranges(allowed)


@functools.lru_cache(maxsize=256)
def _merged_ranges(ranges: tuple[str, ...]) -> frozenset[str]:
    ipv4 = collapse_addresses(IPv4Network(text) for text in ranges if ":" not in text)
    ipv6 = collapse_addresses(IPv6Network(text) for text in ranges if ":" in text)
    return frozenset(map(str, (*ipv4, *ipv6)))


def check_new_secret(view: View, secret: Secret) -> None:
    """Raise Invalid if `secret`, just stored, spoils the password or certificate of a route."""
    stack = secret.spec.labels.get(extension_labels.STACK)
    for service in view.find(Service, routed=True):
        for label in _labels_meaning(view, service, secret):
            if label.option == extension_labels.ROUTE_PASSWORD:
                _check_password(service, label.key, secret)
            elif service.spec.labels.get(extension_labels.STACK, "") != stack:
                # The secret's own stack may change its hosts with it, and is checked after that.
                _check_certificates(view, service_routes(service))


def _labels_meaning(
    view: View, service: Service, secret: Secret
) -> list[route_options.OptionLabel]:
    """Return the labels by which the routes of `service` use `secret`."""
    return [
        label
        for label in route_options.secret_references(service.spec.labels)
        if (found := resolve_secret(view, service, label.text)) and found.id == secret.id
        if not service.pending_delete
    ]


def _check_password(service: Service, label: str, secret: Secret) -> None:
    try:
        route_password.basic_auth_token(secret)
    except Invalid as error:
        raise Invalid(
            f"label {label} of {visibility.visible_name(service)}: secret {secret.spec.name} is "
            f"unusable: {error}"
        ) from error


def _check_wildcards(others: Sequence[ServiceRoute], own: Sequence[ServiceRoute]) -> None:
    """A wildcard and the names that it stands for belong to one stack."""
    for wide, narrow in ((own, (*others, *own)), (others, own)):
        wildcards = {one.host: one for one in wide if one.host.startswith(routes.WILDCARD)}
        for exact in narrow if wildcards else ():
            wildcard = wildcards.get(routes.wildcard_for_host(exact.host))
            if wildcard is not None and wildcard.stack != exact.stack:
                # The other stack's host is not named, because the caller may not see it.
                mine, other = (wildcard, exact) if wide is own else (exact, wildcard)
                raise Conflict(
                    f"host {mine.host} overlaps with a route of {_owner(other)}; a wildcard and "
                    "its names must be in one stack: choose another name, or remove it there"
                )


def _check_redirects(others: Sequence[ServiceRoute], own: Sequence[ServiceRoute]) -> None:
    """No redirect leads to another one, so there are no loops."""
    redirects = {one.host: one for one in (*others, *own) if one.redirect}
    served = {one.name for one in (*others, *own) if not one.redirect}
    for route in redirects.values():
        target = route.redirect
        if target in redirects or (
            target not in served and routes.wildcard_for_host(target) in redirects
        ):
            host = target if visibility.is_visible(route.service) else "a host"
            raise Conflict(
                f"label {route.label_of(extension_labels.ROUTE_REDIRECT)} of "
                f"{visibility.visible_name(route.service)} leads to "
                f"{host}, which is redirected itself; put another host first in "
                f"{extension_labels.ROUTE}, or remove a redirect"
            )


def _owner(route: ServiceRoute) -> str:
    if not visibility.is_visible(route.service):
        return visibility.describe_if_visible(route.service)
    stack = f"stack {route.stack}" if route.stack else "no stack"
    return f"service {route.service.spec.name}, which belongs to {stack}"


def _check_names(view: View, others: Iterable[ServiceRoute], own: Sequence[ServiceRoute]) -> None:
    """A host belongs to one stack, and a path to one service.

    One change gives a host one certificate. Its other services may follow in later changes.
    """
    changed = {route.service.id for route in own}
    hosts: dict[str, list[ServiceRoute]] = {route.host: [] for route in own}
    for other in others:
        if other.host in hosts:
            hosts[other.host].append(other)
    for route in own:
        for other in hosts[route.host]:
            if other.stack != route.stack:
                raise Conflict(
                    f"host {route.host} is in use by {_owner(other)}; choose another name, or "
                    "remove it there"
                )
            if other.path == route.path:
                raise Conflict(
                    f"route {route.name} leads to service {other.service.spec.name} already; give "
                    f"{route.service.spec.name} another host or path"
                )
            both = route.cert and other.cert and other.service.id in changed
            if both and certificate_secret(view, route) != certificate_secret(view, other):
                raise Conflict(
                    f"host {route.host} has the certificate {other.cert} by service "
                    f"{other.service.spec.name}; name the same secret, or none"
                )
        hosts[route.host].append(route)


def _check_certificates(view: View, own: Iterable[ServiceRoute]) -> None:
    read: dict[str, server_certificate.ServerCertificate] = {}
    for route in (route for route in own if route.cert):
        label = route.label_of(extension_labels.ROUTE_CERT)
        what = f"label {label} of {visibility.visible_name(route.service)}"
        secret = certificate_secret(view, route)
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
        if not found.matches_host(route.host):
            names = ", ".join(found.names[:5]) or "no host"
            host = route.host if visibility.is_visible(route.service) else "its host"
            raise Invalid(f"{what}: secret {secret.spec.name} is for {names}, not {host}")


def _check_ports(view: View, services: Iterable[Service], *, has_routes: bool) -> None:
    for service in view.find(Service) if has_routes else services:
        if service.pending_delete or proxy_network.is_proxy(service.spec):
            continue
        for port in defaults.endpoint_ports(service.spec):
            if port.protocol == "tcp" and port.published_port in proxy_network.PORTS:
                route = f"{extension_labels.ROUTE}: HOST:{port.target_port}"
                remedy = "remove it from ports:"
                if not service_routes(service):
                    label = f'write "{route}" under deploy: labels:'
                    remedy += f" and {label}" if port.published_port == 80 else ""
                    remedy += ", or publish another port"
                raise Conflict(
                    f"{visibility.describe_if_visible(service)} publishes port "
                    f"{port.published_port}, but "
                    "routes "
                    f"need ports 80 and 443 of every node; {remedy}"
                    + ("" if has_routes else f", or {_FREE_PORTS}")
                )


def check_proxy_removal(view: View, service: Service) -> None:
    """Raise Conflict if `service` is the proxy, and routes need it."""
    if proxy_network.is_proxy(service.spec):
        for other in filter(service_routes, view.find(Service, routed=True)):
            raise Conflict(
                f"service {proxy_network.PROXY} serves the routes of {other.spec.name}; "
                f"remove all labels {extension_labels.ROUTE} first"
            )


def has_fallback_secret(view: View, service: Service, secret: Secret) -> bool:
    """Whether the route labels that mean `secret`, STACK_NAME, would mean NAME without it."""
    names = [label.text for label in route_options.secret_references(service.spec.labels)]
    return all(
        any(
            one.id != secret.id and visibility.is_visible(one)
            for one in view.find(Secret, name=name.lower())
        )
        for name in names
        if resolve_secret(view, service, name) == secret
    )


def services_using_secret(view: View, secret: Secret) -> list[Service]:
    """Return the services that have `secret` as the certificate or password of their routes."""
    routed = view.find(Service, routed=True)
    return [service for service in routed if _labels_meaning(view, service, secret)]
