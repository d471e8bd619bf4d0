"""Implements `shoal certificate`, which gets the certificates for the host names of routes."""

import click

from cli.client.client import Client
from cli.client.errors import CliError
from cli.flags.flag_types import read_pem
from cli.output import format as fmt
from cli.output.command_helpers import output_option, pass_client, quiet_option
from cli.waiting.certificates import (
    LETS_ENCRYPT,
    CertificateJson,
    confirm_acme_terms,
    describe_certificate,
    format_local_time,
    wait_for_certificates,
)
from common.model.route_label import normalize_host


@click.group()
def certificate() -> None:
    """Get and show the HTTPS certificates of routes."""


@certificate.command()
@click.option(
    "-y",
    "--yes",
    "--accept-terms",
    "accept_terms",
    is_flag=True,
    help="Accept the authority's terms of service.",
)
@click.option(
    "--authority", metavar="URL", help="The authority's ACME directory (default: Let's Encrypt)."
)
@click.option(
    "--authority-ca",
    metavar="FILE",
    help="PEM file with the root certificate of that URL (default: the roots of the managers).",
)
@click.option(
    "--email",
    metavar="ADDRESS",
    help="A contact for the authority; '': none. Let's Encrypt sends no warnings to it.",
)
@click.option(
    "--probe/--no-probe",
    default=None,
    help="Whether to order only for names that lead to this cluster (default: yes).",
)
@pass_client
def enable(
    client: Client,
    accept_terms: bool,
    authority: str | None,
    authority_ca: str | None,
    email: str | None,
    probe: bool | None,
) -> None:
    """Order and renew a certificate for each route.

    Run it again to change a setting; the others stay. After a change of the authority, all
    certificates are ordered again.
    """
    if authority == "":  # probably an unset variable, which must not choose the default
        raise click.BadParameter("is empty; give a URL", param_hint="--authority")
    roots = read_pem(authority_ca, "--authority-ca") if authority_ca else authority_ca
    accepted = client.get("/shoal/acme")["Directory"]
    directory = authority or accepted or LETS_ENCRYPT
    settings = {
        "Directory": directory,
        "DirectoryCA": roots,
        "Email": email,
        "Probes": probe,
        "AcceptTerms": accept_terms or (directory != accepted and confirm_acme_terms(directory)),
    }
    client.post("/shoal/acme/enable", settings)
    click.echo(f"Certificates are ordered from {directory}; see: shoal certificate ls")


@certificate.command()
@pass_client
def disable(client: Client) -> None:
    """Order and renew no more certificates.

    The proxies keep using those that they have.
    """
    client.post("/shoal/acme/disable")


@certificate.command("ls")
@quiet_option
@output_option
@pass_client
def list_certificates(client: Client, quiet: bool, output: str) -> None:
    """List the host names of routes with their certificates."""
    found = client.get("/shoal/certificates")
    rows = [
        (one["Host"], format_local_time(one["NextOrder"]), describe_certificate(one))
        for one in found
    ]
    headings = ("HOST", "NEXT ORDER", "CERTIFICATE")
    fmt.show_list(headings, rows, found, quiet=quiet, output=output, whole=True)


@certificate.command()
@click.option("-d", "--detach", is_flag=True, help="Return at once, without waiting for it.")
@click.argument("host")
@pass_client
def renew(client: Client, detach: bool, host: str) -> None:
    """Order a certificate now, also during a pause after failures.

    Authorities limit how often they issue one for the same name.
    """
    client.post(f"/shoal/certificates/{host}/renew")
    if detach:
        return

    def is_it(one: CertificateJson) -> bool:
        return bool(one["Host"] == normalize_host(host))

    found = wait_for_certificates(
        client, lambda one: is_it(one) and one["State"] == "ordering", is_it
    )
    text = f"{host}: {describe_certificate(found[0]) if found else 'its route was removed'}"
    if not found or found[0]["State"] != "valid":
        remedy = found[0].get("Remedy") if found else ""
        raise CliError(f"{text}; {remedy}" if remedy else text)
    click.echo(text)
