"""Asks for an authority's terms, waits for the certificates of routes, and describes them."""

import contextlib
import sys
import time
from collections.abc import Callable, Collection
from typing import Any

import click

from cli.client.client import Client
from cli.client.errors import CliError, MalformedResponse
from cli.client.retry import NOTICE_S
from cli.flags.yes import is_yes_given
from cli.output import format as fmt
from cli.output.timestamps import parse_api_time
from cli.waiting.manager_retry import ask_leader
from common import trial_cluster

LETS_ENCRYPT = "https://acme-v02.api.letsencrypt.org/directory"
POLL_S = 0.5
# A deployment waits so long for an order, and so long for a new proxy to answer the probe.
ORDER_S = 60.0
PROBE_S = 15.0
SPREAD_S = 2.0  # a new certificate changes what visitors get once the proxies have it

CertificateJson = dict[str, Any]


def confirm_acme_terms(directory: str) -> bool:
    """Ask the user. Without a terminal, the answer is no.

    So it is with --yes, because whoever confirms a deployment has not seen these terms.
    """
    if is_yes_given() or not (sys.stdin.isatty() and sys.stderr.isatty()):
        return False
    terms = (
        "Let's Encrypt, whose terms are at https://letsencrypt.org/repository/"
        if directory == LETS_ENCRYPT
        else f"the authority at {directory}"
    )
    click.echo(f"Certificates for HTTPS can come from {terms}", err=True)
    return click.confirm("Do you accept its terms of service?", err=True)


def report_certificates(client: Client, stack: str, services: Collection[str]) -> dict[str, str]:
    """Describe the certificates for the routes of `services`, by host. Offer to get the first.

    A missing certificate, or a CDN that fails, is only a warning: the services run, and DNS records
    may come later.
    """

    def is_ours(one: CertificateJson) -> bool:
        return not set(services).isdisjoint(one["Services"])

    def visit() -> list[CertificateJson]:
        return [*filter(is_ours, client.get("/shoal/certificates", visit=stack))]

    certificates = visit()
    is_declined = False
    is_coming = any(not one["NotAfter"] and one["State"] != "off" for one in certificates)
    if any(one["State"] == "off" for one in certificates):
        is_trial = client.host == trial_cluster.host()  # no authority could reach it
        is_declined = is_trial or client.get("/shoal/acme")["State"] == "off"
        if not is_declined and confirm_acme_terms(LETS_ENCRYPT):
            client.post("/shoal/acme/enable", {"Directory": LETS_ENCRYPT, "AcceptTerms": True})
            is_coming = True
    if is_coming:
        after = wait_for_certificates(
            client, lambda one: is_ours(one) and not one["NotAfter"], is_ours
        )
        if _count_issued(after) > _count_issued(certificates):
            time.sleep(SPREAD_S)
        certificates = visit()
    usable = {}
    for one in certificates:
        host, state = one["Host"], one["State"]
        if state in ("valid", "own") or (state == "ordering" and one["NotAfter"]):
            usable[host] = describe_certificate(one)
        elif state != "off":
            _warn(
                f"certificate of {host}: {describe_certificate(one)}",
                one.get("Remedy") or "see: shoal why",
            )
        elif not is_declined:
            _warn(
                f"certificate of {host}: {describe_certificate(one)}",
                "run: shoal certificate enable",
            )
        if _warn_of_https_error(one) and host in usable:
            usable[host] += "; but visitors cannot open it"
    return usable


def _count_issued(certificates: list[CertificateJson]) -> int:
    return sum(bool(certificate["NotAfter"]) for certificate in certificates)


def warn_of_https_errors(client: Client, stack: str) -> None:
    """Warn of the stack's host names that visitors cannot open. Neither waits nor asks."""
    with contextlib.suppress(CliError, OSError, MalformedResponse):  # the deployment has succeeded
        for one in client.get("/shoal/certificates", visit=stack):
            _warn_of_https_error(one)


def _warn_of_https_error(one: CertificateJson) -> bool:
    if trouble := one.get("Trouble"):
        _warn(f"visitors cannot open https://{one['Host']}: {trouble['Reason']}", trouble["Remedy"])
    return bool(trouble)


def _warn(text: str, remedy: str) -> None:
    click.echo(fmt.replace_control_chars(f"WARNING: {text}; {remedy}"), err=True)


def wait_for_certificates(
    client: Client,
    is_awaited: Callable[[CertificateJson], bool],
    is_wanted: Callable[[CertificateJson], bool],
) -> list[CertificateJson]:
    """Wait a limited time for the awaited certificates. Return the wanted ones."""
    start = time.monotonic()
    has_told = False
    while True:
        found: list[CertificateJson] = ask_leader(client, lambda: client.get("/shoal/certificates"))
        awaited = [one for one in found if is_awaited(one)]
        states = {one["State"] for one in awaited}
        patience_s = ORDER_S if "ordering" in states else PROBE_S if "failing" in states else 0
        waited_s = time.monotonic() - start
        if waited_s >= patience_s:
            return list(filter(is_wanted, found))
        if waited_s >= NOTICE_S and not has_told:
            has_told = True
            hosts = fmt.truncated_list([one["Host"] for one in awaited])
            client.note(fmt.replace_control_chars(f"Waiting for the certificate of {hosts}"))
        time.sleep(POLL_S)


def describe_certificate(one: CertificateJson) -> str:
    """Return the state of a certificate, such as "valid until 2027-03-25 10:00"."""
    parts = []
    if end := parse_api_time(one["NotAfter"] or ""):
        word = "valid until" if end.timestamp() > time.time() else "expired on"
        parts.append(f"{word} {format_local_time(one['NotAfter'])}")
    match one["State"]:
        case "own":
            parts.append(f"from secret {one['Secret']}")
        case "off":
            parts.append("is not renewed" if end else "none is ordered")
        case "ordering":
            parts.append("is being renewed" if end else "is being ordered")
        case "failing":
            parts.append(f"{'renewal ' if end else ''}waits: {one['Reason']}")
    return "; ".join(parts)


def format_local_time(text: str | None) -> str:
    moment = parse_api_time(text or "")
    return f"{moment.astimezone():%Y-%m-%d %H:%M}" if moment else ""
