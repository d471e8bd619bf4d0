"""Says after a deployment on which nodes the services' volumes are."""

import contextlib
from collections import defaultdict
from collections.abc import Collection

import click

from cli.client.client import Client
from cli.client.errors import ApiError
from cli.output import format as fmt


def show_volume_homes(client: Client, services: Collection[str], *, news: Collection[str]) -> None:
    """Warn of files that `services` have left behind, and print the homes of those in `news`."""
    with contextlib.suppress(ApiError):  # informational output must not fail the command
        homes, sharers = (
            client.get("/shoal/volume-homes"),
            defaultdict[tuple[str, str], set[str]](set),
        )
        for home in homes:
            if home.get("ServiceID"):
                sharers[home["Volume"], home["Node"]].add(home["Service"])
        said: set[tuple[str, str]] = set()
        for home in homes:
            if home["Service"] not in (services if home["Left"] else news):
                continue
            service, volume, node = home["Service"], home["Volume"], home["Node"]
            if home["Left"]:
                text = (
                    f"WARNING: {service} runs on {node} without the files that its volume {volume} "
                    f"has on {' and '.join(home['Left'])}; see: shoal why {service}"
                )
            elif not home.get("IsForAll", True):
                continue  # the leader has warned that its replicas have different files
            elif (volume, node) in said:
                continue
            elif others := sharers[volume, node] - {service}:
                said.add((volume, node))
                text = (
                    f"{service}: its volume {volume} stays on {node}, where all its tasks share "
                    f"it with {', '.join(sorted(others))}"
                )
            else:
                text = f"{service}: its volume {volume} stays on {node}"
            click.echo(fmt.replace_control_chars(text), err=bool(home["Left"]))
