"""Finds the routes of all services in the store."""

import dataclasses

from common.model import extension_labels
from common.model.secret import Secret
from common.model.service import Service
from manager.specs import extensions
from manager.store.view import View


@dataclasses.dataclass(frozen=True, slots=True, kw_only=True)
class ServiceRoute:
    """A route with its service.

    `cert` is the value of `shoal.route.cert`. If a route of a host has one, the host needs no
    certificate by ACME.
    """

    host: str
    path: str
    port: int
    service: Service
    cert: str

    @property
    def name(self) -> str:
        return self.host + self.path

    @property
    def stack(self) -> str:
        return self.service.spec.labels.get(extension_labels.STACK, "")


def routes_of(service: Service) -> list[ServiceRoute]:
    """Return the routes of `service`; none if it is being removed."""
    if service.pending_delete or extension_labels.ROUTE not in service.spec.labels:
        return []
    found = extensions.parse_stored(service.spec)
    return [
        ServiceRoute(
            host=route.host, path=route.path, port=route.port, service=service, cert=found.cert
        )
        for route in found.routes
    ]


def all_routes(view: View) -> list[ServiceRoute]:
    """Return all routes of the cluster, sorted by host and path."""
    found = (route for service in view.find(Service, routed=True) for route in routes_of(service))
    return sorted(found, key=lambda route: (route.host, route.path))


def own_secret(view: View, route: ServiceRoute) -> Secret | None:
    """Return the secret that `shoal.route.cert` names, or None. That of the stack comes first."""
    names = extensions.candidates(route.service.spec, route.cert) if route.cert else ()
    return next((secret for name in names for secret in view.find(Secret, name=name)), None)
