"""Implements `shoal swarm ca`, which shows or replaces the cluster's root certificate."""

import time
from typing import Any

import click

from cli.client.client import Client
from cli.client.errors import OutcomeUnknown
from cli.flags.flag_types import Duration, read_pem
from cli.flags.swarm_settings import parse_external_ca
from cli.output.command_helpers import pass_client
from cli.waiting.manager_retry import INTERRUPTIONS, is_interruption, read_from_leader

POLL_S = 0.5


@click.command()
@click.option(
    "--rotate",
    is_flag=True,
    help="Replace the root certificate, and all certificates of nodes; containers keep running.",
)
@click.option(
    "--ca-cert",
    metavar="FILE",
    help="PEM file with the new root certificate (default: a new one is created).",
)
@click.option("--ca-key", metavar="FILE", help="PEM file with the private key of --ca-cert.")
@click.option(
    "--external-ca",
    multiple=True,
    metavar="protocol=cfssl,url=URL,cacert=FILE",
    help="CFSSL server that signs the certificates instead of the managers.",
)
@click.option(
    "--cert-expiry",
    type=Duration(),
    help="How long new certificates of nodes are valid (default: 2160h, which is 90 days).",
)
@click.option(
    "-d",
    "--detach",
    is_flag=True,
    help="Return at once, without waiting until all nodes have new certificates.",
)
@click.option("-q", "--quiet", is_flag=True, help="Wait without showing progress.")
@pass_client
def ca(
    client: Client,
    rotate: bool,
    ca_cert: str | None,
    ca_key: str | None,
    external_ca: tuple[str, ...],
    cert_expiry: int | None,
    detach: bool,
    quiet: bool,
) -> None:
    """Show or replace the cluster's root certificate."""
    found = client.get("/swarm")
    if not rotate:
        if ca_cert or ca_key or external_ca or cert_expiry is not None:
            raise click.UsageError("the other options need --rotate, too")
        click.echo(found["TLSInfo"]["TrustRoot"].strip())
        return
    if bool(ca_cert) != bool(ca_key or external_ca):
        raise click.UsageError(
            "--ca-cert needs --ca-key or --external-ca, and these need --ca-cert"
        )
    config = found["Spec"].setdefault("CAConfig", {})
    if cert_expiry is not None:
        config["NodeCertExpiry"] = cert_expiry
    if external_ca:
        config["ExternalCAs"] = [parse_external_ca(text) for text in external_ca]
    if ca_cert:
        config["SigningCACert"] = read_pem(ca_cert, "--ca-cert")
        config["SigningCAKey"] = read_pem(ca_key, "--ca-key") if ca_key else ""
    else:
        config["ForceRotate"] = config.get("ForceRotate", 0) + 1
    client.post("/swarm/update", found["Spec"], version=found["Version"]["Index"])
    if not detach:
        _wait(client, quiet=quiet)


def _wait(client: Client, *, quiet: bool) -> None:
    """Wait until every node has a certificate from the new root, and trusts only this root."""
    shown = ""
    while True:
        try:
            text, done = read_from_leader(
                client, lambda: rotation_progress(client.get("/swarm"), client.get("/nodes"))
            )
        except INTERRUPTIONS as error:
            if not is_interruption(error):
                raise
            raise OutcomeUnknown(
                f"{error}\nThe rotation continues, but its result is not known"
            ) from error
        if text != shown and not quiet:
            click.echo(text)
        if done:
            return
        shown = text
        time.sleep(POLL_S)


def rotation_progress(cluster: dict[str, Any], nodes: list[dict[str, Any]]) -> tuple[str, bool]:
    """Return a text about the replacement of the root certificate, and whether it is complete."""
    wanted = cluster["TLSInfo"]
    told = [(node, (node.get("Description") or {}).get("TLSInfo") or {}) for node in nodes]
    key = "CertIssuerPublicKey"
    behind = [node for node, tls in told if tls.get(key) != wanted[key]]
    trusting = sum(tls.get("TrustRoot") == wanted["TrustRoot"] for _, tls in told)
    text = f"certificates renewed: {len(nodes) - len(behind)} of {len(nodes)} nodes"
    if not behind:
        text = f"new root trusted alone: {trusting} of {len(nodes)} nodes"
    down = [node for node in behind if node.get("Status", {}).get("State") == "down"]
    if down:
        names = ", ".join((n["Description"].get("Hostname") or n["ID"]) for n in down[:5])
        text += f" (down: {names}; the old root is trusted until they are back or removed)"
    return text, not cluster["RootRotationInProgress"] and trusting == len(nodes)
