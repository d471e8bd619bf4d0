"""Says after a deployment on which nodes the services' volumes are."""

import contextlib
from collections import defaultdict
from collections.abc import Collection
from typing import Any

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
        _warn_of_left_files([home for home in homes if home["Service"] in services])
        said: set[tuple[str, str]] = set()
        for home in homes:
            if home["Service"] not in news or home["Left"]:
                continue
            service, volume, node = home["Service"], home["Volume"], home["Node"]
            if not home.get("IsForAll", True):
                continue  # the leader has warned that its replicas have different files
            if (volume, node) in said:
                continue
            if others := sharers[volume, node] - {service}:
                said.add((volume, node))
                text = (
                    f"{service}: its volume {volume} stays on {node}, where all its tasks share "
                    f"it with {', '.join(sorted(others))}"
                )
            else:
                text = f"{service}: its volume {volume} stays on {node}"
            click.echo(fmt.replace_control_chars(text))


def _warn_of_left_files(homes: list[dict[str, Any]]) -> None:
    """Print one warning for all the files that are left on the same nodes."""
    by_place = defaultdict[str, list[dict[str, Any]]](list)
    for home in homes:
        if home["Left"]:
            by_place[" and ".join(home["Left"])].append(home)
    for place, left in by_place.items():
        services = sorted({home["Service"] for home in left})
        volumes = sorted({home["Volume"] for home in left})
        runs = "run" if services[1:] else f"runs on {left[0]['Node']}"
        text = (
            f"WARNING: {fmt.truncated_list(services)} {runs} without the files of "
            f"{fmt.truncated_list(volumes)} on {place}; see: shoal why {services[0]}"
        )
        click.echo(fmt.replace_control_chars(text), err=True)
