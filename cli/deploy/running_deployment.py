"""Says whose deployment of a stack is still running, and offers to wait for it."""

import click

from cli.client.client import Client
from cli.deploy.consent import has_terminal
from cli.flags.yes import is_yes_given
from cli.output import format as fmt
from cli.waiting.deployment import deployment_author, wait_for_deployment
from common.compose.swarm_ignored_keys import DeployedStack


def offer_to_wait(client: Client, stack: str, deployed: DeployedStack, *, quiet: bool) -> bool:
    """Return True after a wait, which leaves `deployed` out of date. Raises CliError."""
    deployments = deployed.history["Deployments"]
    if quiet or not deployments or deployments[0]["State"] != "running":
        return False
    running = deployments[0]
    text = f"deployment {running['Number']} of {stack}"
    if running["By"]:
        text += f" by {deployment_author(running)}"
    if running["Message"]:
        text += f" ({running['Message']})"
    text += f" began {fmt.time_since(running['CreatedAt'])} ago, and is still running"
    click.echo(f"Note: {fmt.replace_control_chars(text)}; any change overtakes it", err=True)
    if not has_terminal():
        return False
    if not is_yes_given() and not click.confirm("Wait for its end?", default=True, err=True):
        return False
    ended = wait_for_deployment(
        client, stack, running["Number"], timeout_s=0, quiet=False, verbose=False
    )
    click.echo(f"Deployment {ended['Number']} has ended ({ended['State']}); yours follows.")
    return True
