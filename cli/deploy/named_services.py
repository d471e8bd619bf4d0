"""Reads the services that `stack deploy` and `plan` name after the stack."""

import shlex
from collections.abc import Collection, Iterable, Iterator

from msgspec.structs import replace

from cli.client.client import Client
from cli.client.errors import CliError
from cli.deploy.checkout import Checkout
from common.compose import service_selection
from common.compose.project import active_services
from common.model.deployment import OPTION, Loss
from common.model.extension_labels import STACK
from common.release_versions import FIRST, is_older

_RELEASE = "0.8.0"


def select(
    checkout: Checkout, names: Collection[str], *, with_dependencies: bool
) -> tuple[Checkout, frozenset[str]]:
    """Return `checkout` with the selected services active, and their keys.

    Raises CliError and Invalid.
    """
    keys = service_selection.select_services(
        checkout.project, names, _profiles(checkout), with_dependencies=with_dependencies
    )
    if is_older(checkout.deployed.release or FIRST, _RELEASE):
        raise CliError(
            f"single services of a compose file need release {_RELEASE} on all managers; upgrade "
            "them, or deploy the whole stack"
        )
    return checkout._replace(project=service_selection.activate(checkout.project, keys)), keys


def full_names(checkout: Checkout, names: Iterable[str]) -> set[str]:
    """Return the names in the cluster of services that `select` has found."""
    project = checkout.project
    return {f"{project.name}_{service_selection.find_key(project, name)}" for name in names}


def inactive_keys(checkout: Checkout) -> set[str]:
    """Return the services that no chosen profile has."""
    every = service_selection.service_sections(checkout.project.tree)
    return every.keys() - active_services(checkout.project, _profiles(checkout)).keys()


def _profiles(checkout: Checkout) -> Collection[str]:
    return checkout.options.profiles or checkout.project.profiles


def without_others(checkout: Checkout, keys: Collection[str]) -> Checkout:
    """Return `checkout` with only the services `keys`, because the others can lose nothing."""
    tree = checkout.project.tree
    services = {key: entry for key, entry in tree["services"].items() if key in keys}
    return checkout._replace(project=replace(checkout.project, tree=tree | {"services": services}))


def mistaken_stack_doubts(client: Client, checkout: Checkout) -> Iterator[Loss]:
    """Detect `stack deploy web` where `docker compose up web` was probably meant.

    This is only a doubt, because a script may really want a stack of that name.
    """
    name = checkout.project.name
    keys = active_services(checkout.project, _profiles(checkout))
    if checkout.deployed.services or name not in keys:
        return
    specs = [service["Spec"] for service in client.get("/services", filters={"label": [STACK]})]
    deployed = {spec["Name"] for spec in specs}
    for stack in sorted({spec["Labels"][STACK] for spec in specs}):
        if all(f"{stack}_{key}" in deployed for key in keys):
            text = (
                f"this creates a stack {name} beside {stack}, with the same services; to deploy "
                f"only the service {name}, run: shoal stack deploy {shlex.quote(stack)} {name}"
            )
            yield Loss(kind=OPTION, subject=name, text=text)
            return
