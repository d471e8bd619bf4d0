"""Says after a deployment on which nodes the services' volumes are."""

import contextlib
from collections.abc import Collection

import click

from cli.daemon.client import Client
from cli.daemon.errors import ApiError
from cli.output import format as fmt


def show_homes(client: Client, service_ids: Collection[str]) -> None:
    """Print the home of each volume of these services, and warn of files that were left behind."""
    with contextlib.suppress(ApiError):  # a leader with a release before 0.3.0 has no homes
        for home in client.get("/shoal/volume-homes"):
            if home["ServiceID"] not in service_ids:
                continue
            service, volume, node = home["Service"], home["Volume"], home["Node"]
            if home["Left"]:
                text = (
                    f"WARNING: {service} runs on {node} without the files that its volume {volume} "
                    f"has on {' and '.join(home['Left'])}; see: shoal why {service}"
                )
            else:
                text = f"{service}: its volume {volume} stays on {node}"
            click.echo(fmt.printable(text), err=bool(home["Left"]))
