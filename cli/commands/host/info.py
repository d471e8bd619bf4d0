"""Implements `shoal info` and `shoal version`."""

from typing import Any

import click

from cli.client.client import Client
from cli.client.errors import CliError
from cli.output import format as fmt
from cli.output.command_helpers import pass_client, text_format_option
from common.release_versions import release_in_engine_version
from common.version import VERSION


@click.command()
@text_format_option("-f")
@pass_client
def info(client: Client, output: str) -> None:
    """Show details of this node and its cluster."""
    found: dict[str, Any] = client.get("/info")
    if output != "text":
        fmt.show_object(found, output)
        return
    swarm = found["Swarm"]
    lines = [
        ("Name", found["Name"]),
        ("Version", release_in_engine_version(found["ServerVersion"])),
        ("Containers", f"{found['Containers']} ({found['ContainersRunning']} running)"),
        ("Images", found["Images"]),
        ("State directory", found["DockerRootDir"]),
        ("Kernel", found["KernelVersion"]),
        ("System", f"{found['OperatingSystem']} ({found['Architecture']})"),
        ("Cgroups", f"v{found['CgroupVersion']}"),
        ("CPUs", found["NCPU"]),
        ("Memory", fmt.human_size_binary(found["MemTotal"])),
        ("Swarm", swarm["LocalNodeState"]),
    ]
    if swarm["LocalNodeState"] != "inactive":
        lines += [
            (" Node id", swarm["NodeID"]),
            (" Node address", swarm["NodeAddr"]),
            (" Manager", "yes" if swarm["ControlAvailable"] else "no"),
        ]
    if swarm["ControlAvailable"]:
        lines += [(" Managers", swarm.get("Managers")), (" Nodes", swarm.get("Nodes"))]
        if release := (swarm.get("Cluster") or {}).get("Release"):
            lines.append((" Works as release", release))
    if swarm.get("Error"):
        lines.append((" Error", swarm["Error"]))
    for name, value in lines:
        click.echo(f"{name}: {value}")
    fmt.show_warnings(found)


@click.command("version")
@text_format_option("-f")
@pass_client
def show_version(client: Client, output: str) -> None:
    """Show the versions of this command and of the daemon."""
    ours = {"Version": VERSION}
    try:
        server: dict[str, Any] | None = client.get("/version")
    except CliError:
        if output == "text":
            click.echo(f"Client: {ours['Version']}")
        else:
            fmt.show_object({"Client": ours, "Server": None}, output)
        raise
    if output != "text":
        fmt.show_object({"Client": ours, "Server": server}, output)
        return
    assert server is not None
    click.echo(f"Client: {ours['Version']}")
    release = release_in_engine_version(server["Version"])
    click.echo(f"Server: {release} (API {server['ApiVersion']}, {server['GoVersion']})")
