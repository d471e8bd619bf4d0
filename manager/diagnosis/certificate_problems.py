"""Finds routes whose certificate or CDN fails, and client certificates that expire soon."""

import datetime as dt
from collections.abc import Iterator

from common.model.access_control import Access
from common.model.certificates import ACCOUNT_ID, AcmeAccount, Certificate
from common.model.remedy import OR, command
from common.protocol.problem import Problem
from manager.acme import remedies, renewal_schedule
from manager.acme.host_certificates import describe_certificate, routed_hosts
from manager.diagnosis import machine_advice
from manager.diagnosis.cluster_snapshot import ClusterSnapshot

CLIENT_NOTICE = dt.timedelta(days=14)
_ENABLE = command("certificate", "enable")
_DISABLE = command("certificate", "disable")


def certificate_problems(snapshot: ClusterSnapshot) -> Iterator[Problem]:
    """Yield a problem for each service of such a host name.

    It is an error if there is no valid certificate, or less than a sixth of its lifetime is left.
    """
    view, now = snapshot.view, snapshot.now
    account = view.get(AcmeAccount, ACCOUNT_ID)
    for routed in routed_hosts(view):
        one = describe_certificate(view, routed, now)
        end, start = one.not_after, one.not_before
        is_urgent = end is None or start is None or renewal_schedule.expires_soon(start, end, now)
        text = f"{one.host} has no certificate"
        if end is not None:
            text = (
                f"the certificate of {one.host} {'ends' if now < end else 'ended'} on "
                f"{_format_time(end)}"
            )
        if one.state == "failing" and (stored := view.get(Certificate, one.host)):
            reason, remedy = one.reason, remedies.suggest_remedy(one.host, stored.failure_cause)
        elif one.state == "own" and end is not None and is_urgent:
            reason = f"it is in secret {one.secret}, which the cluster does not renew"
            remedy = "store a new one: " + command("secret", "update", one.secret, "FILE")
        elif one.state == "off" and account is None:
            if machine_advice.is_trial():  # no authority could reach it
                continue
            is_urgent, reason = False, "nobody has accepted the terms of a certificate authority"
            remedy = "get certificates: " + _ENABLE + OR + "do without them: " + _DISABLE
        elif one.state == "off" and end is not None and is_urgent:
            reason, remedy = "renewals are switched off", "switch them on: " + _ENABLE
        else:
            continue
        for service in routed.services:
            yield Problem.for_service(
                service,
                severity="error" if is_urgent else "warning",
                text=text,
                reasons=(reason,),
                tried=f"the next attempt is on {_format_time(one.next_order)}"
                if one.next_order
                else "",
                remedy=remedy,
            )


def _format_time(moment: dt.datetime) -> str:
    return f"{moment:%Y-%m-%d %H:%M} UTC"


def client_cert_problems(snapshot: ClusterSnapshot) -> Iterator[Problem]:
    """Warn of those of `shoal access` that expire soon, unless they were issued for so short."""
    view, now = snapshot.view, snapshot.now
    for access in view.find(Access):
        end = access.expires_at
        if access.created_at < end - CLIENT_NOTICE <= now:
            verb = "expires" if now < end else "expired"
            yield Problem(
                severity="warning",
                kind="access",
                id=access.id,
                name=access.name,
                text=f"the client certificate {verb} on {end:%Y-%m-%d}",
                remedy="give its holder a new one if needed, and then run: "
                + command("access", "rm", access.name),
            )
