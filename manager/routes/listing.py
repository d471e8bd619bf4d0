"""Finds the routes of all services in the store."""

from collections.abc import Sequence

import msgspec

from common.identity_cache import cache_by_identity
from common.model import extension_labels
from common.model.route_label import Route
from common.model.secret import Secret
from common.model.service import Service
from common.protocol import route_options
from common.protocol.route_settings import RouteSettings
from manager.control.chunked_iteration import by_age
from manager.specs import extensions
from manager.store.view import View


class ServiceRoute(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """A route with its service.

    `cert` is the value of `shoal.route.cert`. If a route of a host has one, the host needs no
    certificate by ACME. Each host of `shoal.route.redirect` is a route too, with the port 0.
    """

    host: str
    path: str
    port: int
    service: Service
    cert: str
    group: str = ""  # see `Route`
    redirect: str = ""  # the host to which clients are sent
    strips: bool = False
    password: str = ""  # the value of `shoal.route.password`
    timeout_s: int = 0
    check: str = ""  # the value of `shoal.route.check`
    page: str = ""  # the value of `shoal.route.page`
    settings: RouteSettings = RouteSettings()

    @property
    def name(self) -> str:
        return self.host + self.path

    @property
    def service_id(self) -> str:
        return self.service.id

    @property
    def stack(self) -> str:
        return self.service.spec.labels.get(extension_labels.STACK, "")

    def label_of(self, option: str) -> str:
        """Return the label that decides `option` for this route: its own, or the default."""
        return route_options.effective_key(self.service.spec.labels, option, self.group)


def is_exposed(service: Service) -> bool:
    """Whether `service` has routes or published ports."""
    return extension_labels.ROUTE in service.spec.labels or bool(service.endpoint.ports)


def exposed_services(view: View) -> Sequence[Service]:
    """Return the services with routes or published ports, the oldest first."""
    return view.derive(_exposed_services)


def _exposed_services(view: View) -> list[Service]:
    return sorted(filter(is_exposed, view.all(Service)), key=by_age)


def service_routes(service: Service) -> list[ServiceRoute]:
    """Return the routes of `service`; none if it is being removed."""
    if service.pending_delete or extension_labels.ROUTE not in service.spec.labels:
        return []
    return list(_routes_of(service))


@cache_by_identity  # each probe asks, and each look at the traffic
def _routes_of(service: Service) -> tuple[ServiceRoute, ...]:
    found = extensions.parse_stored(service.spec)
    served = [_served(service, route, found.options.of(route.group)) for route in found.routes]
    redirects = []
    for group, host in found.options.redirects():
        target = next(route for route in found.routes if group in ("", route.group))
        options = found.options.of(group)
        redirects.append(
            ServiceRoute(
                host=host,
                path="",
                port=0,
                service=service,
                group=group,
                cert=options.cert,
                redirect=target.host,
                page=options.page,
                settings=RouteSettings(
                    hsts_s=options.settings.hsts_s, log_ms=options.settings.log_ms
                ),
            )
        )
    return (*served, *redirects)


def _served(service: Service, route: Route, options: route_options.Options) -> ServiceRoute:
    return ServiceRoute(
        host=route.host,
        path=route.path,
        port=route.port,
        service=service,
        group=route.group,
        cert=options.cert,
        strips=options.strip and bool(route.path),
        password=options.password,
        timeout_s=options.timeout_s,
        check=options.check,
        page=options.page,
        settings=options.settings,
    )


def all_routes(view: View) -> list[ServiceRoute]:
    """Return all routes of the cluster, sorted by host and path."""
    return list(view.derive(_all_routes))


def _all_routes(view: View) -> list[ServiceRoute]:
    found = (
        route for service in view.find(Service, routed=True) for route in service_routes(service)
    )
    return sorted(found, key=lambda route: (route.host, route.path))


def certificate_secret(view: View, route: ServiceRoute) -> Secret | None:
    """Return the secret that `shoal.route.cert` names, or None. That of the stack comes first."""
    return resolve_secret(view, route.service, route.cert)


def resolve_secret(view: View, service: Service, name: str) -> Secret | None:
    """Return the secret that a label of `service` means by `name`, or None."""
    names = extensions.candidate_service_names(service.spec, name) if name else ()
    return next((secret for one in names for secret in view.find(Secret, name=one)), None)
