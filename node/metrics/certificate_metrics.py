"""Metrics of the certificates of routes. Each manager reports them."""

import datetime as dt
from collections.abc import Iterator

from manager.acme.host_certificates import describe_certificates
from manager.store.view import View
from node.metrics.prometheus_text import Metric


def certificate_metrics(view: View, now: dt.datetime) -> Iterator[Metric]:
    found = describe_certificates(view, now)
    yield Metric(
        "shoal_route_certificate_starts_timestamp_seconds",
        "When the certificate of a host name became valid.",
        "gauge",
        [({"host": one.host}, one.not_before.timestamp()) for one in found if one.not_before],
    )
    yield Metric(
        "shoal_route_certificate_expires_timestamp_seconds",
        "When the certificate of a host name expires.",
        "gauge",
        [({"host": one.host}, one.not_after.timestamp()) for one in found if one.not_after],
    )
    yield Metric(
        "shoal_route_certificate_failing",
        "1 if the last attempt to get or renew the certificate of a host name has failed.",
        "gauge",
        [({"host": one.host}, int(one.state == "failing")) for one in found],
    )
