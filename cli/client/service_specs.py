"""Reads a service whose spec the command is going to change and send back."""

from typing import Any

from cli.client.client import Client


def read_for_update(client: Client, ref: str) -> Any:
    """Return the service without an update order that the daemon has filled in.

    An order that is sent counts as named, which lets updates wait for the loss grace.
    """
    found = client.get(f"/services/{ref}")
    if found.get("HasDefaultOrder"):
        del found["Spec"]["UpdateConfig"]["Order"]
    return found
