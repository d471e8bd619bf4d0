"""The options by which `swarm init`, `join` and `restore` describe this node."""

import click

from cli.flags.option_groups import combine_options

address_options = combine_options(
    click.option(
        "--advertise-addr",
        default="",
        metavar="ADDR[:PORT]",
        help=(
            "Address or interface of this machine at which other nodes reach it "
            "(default: detected)."
        ),
    ),
    click.option(
        "--listen-addr",
        default="",
        metavar="ADDR[:PORT]",
        help=(
            "Address and port at which a manager accepts other nodes (default: all "
            "addresses, port 2377)."
        ),
    ),
    click.option(
        "--data-path-addr",
        default="",
        metavar="ADDR",
        help=(
            "Address or interface of this machine for overlay network traffic (default: "
            "that of --advertise-addr)."
        ),
    ),
)
node_options = combine_options(
    address_options,
    click.option(
        "--availability",
        type=click.Choice(["active", "pause", "drain"]),
        default="active",
        help=(
            "Whether this node gets tasks: yes (active), no new ones (pause), or none at "
            "all (drain). Default: active."
        ),
    ),
)
