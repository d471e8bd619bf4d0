"""Finds the host names that need certificates, and describes the state of each without its key."""

import contextlib
import datetime as dt
import itertools
from collections.abc import Iterator

import msgspec

from common.crypto import der
from common.errors import Invalid
from common.model.base import ZERO_TIME, Model
from common.model.certificates import ACCOUNT_ID, AcmeAccount, Certificate
from common.model.routes import WILDCARD
from common.model.secret import Secret
from common.model.service import Service
from common.protocol.problem import HttpsProblem
from manager.acme import renewal_schedule
from manager.acme.remedies import suggest_remedy
from manager.routes.listing import all_routes, certificate_secret
from manager.store.view import View


class RoutedHost(msgspec.Struct, frozen=True):
    host: str
    services: tuple[Service, ...]
    secret: str  # the secret with the user's own certificate, or ""


class CertificateInfo(Model, frozen=True, kw_only=True):
    """The certificate of a host name, as the API shows it.

    `state` is one of:

        valid      it is issued, and no renewal is due
        ordering   the first one, or a renewal, is being ordered
        failing    the last attempt has failed; `reason` says why, and `remedy` what to do
        off        nobody has accepted an authority's terms, or orders were switched off
        own        it is in `secret`
    """

    # These fields have no defaults, because the API leaves out fields that equal their default.
    host: str
    services: tuple[str, ...]
    state: str
    reason: str
    remedy: str
    secret: str
    not_before: dt.datetime | None
    not_after: dt.datetime | None  # None: there is no certificate
    next_order: dt.datetime | None  # None: as soon as possible, or never
    trouble: HttpsProblem | None = None  # only if the name was visited


def routed_hosts(view: View) -> Iterator[RoutedHost]:
    """Yield the host names of all routes that have or can get a certificate, sorted."""
    for host, group in itertools.groupby(all_routes(view), key=lambda route: route.host):
        routes = list(group)
        services = {route.service.id: route.service for route in routes}
        own = max(routes, key=lambda route: route.cert)
        if host.startswith(WILDCARD) and not own.cert:
            continue  # authorities validate wildcards only by DNS
        secret = certificate_secret(view, own)
        yield RoutedHost(host, tuple(services.values()), secret.spec.name if secret else own.cert)


def describe_certificate(view: View, routed: RoutedHost, now: dt.datetime) -> CertificateInfo:
    account = view.get(AcmeAccount, ACCOUNT_ID)
    found = view.get(Certificate, routed.host) or Certificate(id=routed.host)
    order_at = ZERO_TIME
    if routed.secret:
        state, found = "own", _own(view, routed)
    elif account is None or account.is_off:
        state = "off"
    else:
        is_valid = found.directory == account.directory and now < found.renew_at
        state = "valid" if is_valid else "failing" if found.status else "ordering"
        order_at = found.renew_at if is_valid else renewal_schedule.next_step(found, account)[0]
    has_one = found.not_after != ZERO_TIME
    return CertificateInfo(
        host=routed.host,
        services=tuple(service.spec.name for service in routed.services),
        state=state,
        reason=found.status if state == "failing" else "",
        remedy=str(suggest_remedy(routed.host, found.failure_cause)) if state == "failing" else "",
        secret=routed.secret,
        not_before=found.not_before if has_one else None,
        not_after=found.not_after if has_one else None,
        next_order=order_at if order_at > now else None,
    )


def _own(view: View, routed: RoutedHost) -> Certificate:
    """Return the lifetime of the user's own certificate, if its secret tells it."""
    for secret in view.find(Secret, name=routed.secret):
        with contextlib.suppress(Invalid):
            start, end = der.validity_period(secret.spec.data)
            return Certificate(id=routed.host, not_before=start, not_after=end)
    return Certificate(id=routed.host)


def describe_certificates(view: View, now: dt.datetime) -> list[CertificateInfo]:
    return [describe_certificate(view, routed, now) for routed in routed_hosts(view)]
