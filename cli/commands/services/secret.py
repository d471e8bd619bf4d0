"""Implements `shoal secret` and `shoal config`, which manage files for services."""

import base64
import io
import sys
from typing import Any

import click

from cli.client.client import Client
from cli.client.errors import CliError
from cli.flags import flag_types
from cli.flags.service.mode import mode_name
from cli.output import format as fmt
from cli.output.command_helpers import (
    for_each_ref,
    inspect_each,
    list_options,
    output_option,
    pass_client,
    pretty_option,
    quiet_option,
    template_option,
)
from cli.output.views.inspect_pretty import pretty_secret_or_config
from cli.waiting.service_progress import raise_unless_ready
from cli.waiting.stack_progress import wait_deployed

_READ_MAX = 2 << 20  # bytes; managers check the exact limits of secrets and configs


def _create(kind: str) -> click.Command:
    @click.command(
        "create", help=f"Create a {kind} from a file.\n\nWithout FILE, standard input is read."
    )
    @click.option("-l", "--label", multiple=True, metavar="NAME=VALUE", help="Set a label.")
    @click.option(
        "--template-driver",
        metavar="golang",
        help="Replace templates in the content, such as {{.Node.Hostname}}, for each task.",
    )
    @click.argument("name")
    @click.argument("file", type=click.File("rb"), default="-")
    @pass_client
    def create(
        client: Client,
        label: tuple[str, ...],
        template_driver: str | None,
        name: str,
        file: Any,
        driver: str | None = None,
    ) -> None:
        if driver and file is not sys.stdin.buffer:
            raise click.UsageError(f"the driver {driver} provides the content: leave out FILE")
        data = io.BytesIO() if driver else file
        spec = _spec(kind, name, data, label, template_driver)
        spec |= {"Driver": {"Name": driver}} if driver else {}
        click.echo(client.post(f"/{kind}s/create", spec)["ID"])

    if kind == "secret":
        told = "Get the secret from this plugin on the managers, instead of from FILE."
        create = click.option("-d", "--driver", metavar="NAME", help=told)(create)
    return create


def _update(kind: str) -> click.Command:
    @click.command(
        "update",
        help=f"Replace the content of a {kind}, and update its services.\n\n"
        "The new content comes from FILE, or from standard input. Services that use it are updated "
        "step by step. Old versions are kept as long as a service may need them for a rollback.",
    )
    @click.option(
        "-l",
        "--label",
        multiple=True,
        metavar="NAME=VALUE",
        help="Replace all labels by these, except that of its stack.",
    )
    @click.option(
        "--template-driver",
        metavar="golang",
        help="Replace templates in the content, such as {{.Node.Hostname}}, for each task.",
    )
    @click.option(
        "-d",
        "--detach",
        is_flag=True,
        help="Return at once, without waiting until the services use the new version.",
    )
    @click.option("-q", "--quiet", is_flag=True, help="Wait without showing progress.")
    @click.argument("name")
    @click.argument("file", type=click.File("rb"), default="-")
    @pass_client
    def update(
        client: Client,
        label: tuple[str, ...],
        template_driver: str | None,
        detach: bool,
        quiet: bool,
        name: str,
        file: Any,
    ) -> None:
        spec = _spec(kind, "", file, label, template_driver)
        renewed = client.post(f"/{kind}s/{name}/versions", spec)
        ids = renewed["Services"]
        if not quiet:
            count = fmt.pluralize(len(ids), "service")
            click.echo(f"{name}: version {renewed['DataVersion']}, {count} to update")
        if ids and not detach:
            _wait(client, ids, quiet=quiet)

    return update


def _wait(client: Client, ids: list[str], *, quiet: bool) -> None:
    """Wait until the services `ids` use the new version of a secret or config.

    Jobs are left out, because only their later tasks use the new version.
    """
    services = [
        item["ID"]
        for item in client.get("/services", filters={"id": ids})
        if not mode_name(item["Spec"]["Mode"]).endswith("-job")
    ]
    raise_unless_ready(client, wait_deployed(client, services, timeout_s=0, quiet=quiet))


def _list(kind: str) -> click.Command:
    @click.command("ls", help=f"List the {kind}s.")
    @list_options
    @pass_client
    def list_all(client: Client, wanted: tuple[str, ...], quiet: bool, output: str) -> None:
        found: list[dict[str, Any]] = client.get(
            f"/{kind}s", filters=flag_types.parse_filters(wanted)
        )
        if kind == "secret":
            found = [
                item | {"Driver": (item["Spec"].get("Driver") or {}).get("Name", "")}
                for item in found
            ]
        found.sort(key=lambda item: item["Spec"]["Name"])
        rows = [
            (
                item["ID"],
                item["Spec"]["Name"],
                item.get("DataVersion", 1),
                f"{fmt.time_since(item['CreatedAt'])} ago",
                f"{fmt.time_since(item['UpdatedAt'])} ago",
            )
            for item in found
        ]
        headings = ("ID", "NAME", "VERSION", "CREATED", "UPDATED")
        fmt.show_list(headings, rows, found, quiet=quiet, output=output)

    return list_all


def _history(kind: str) -> click.Command:
    @click.command(
        "history", help=f"List the versions of a {kind}, and the services that use them."
    )
    @quiet_option
    @output_option
    @click.argument("name")
    @pass_client
    def history(client: Client, quiet: bool, output: str, name: str) -> None:
        found: list[dict[str, Any]] = client.get(f"/{kind}s/{name}/versions")
        rows = [
            (
                item["ID"],
                item["DataVersion"],
                f"{fmt.time_since(item['CreatedAt'])} ago",
                ", ".join(item["Services"]),
            )
            for item in found
        ]
        headings = ("ID", "VERSION", "CREATED", "SERVICES")
        fmt.show_list(headings, rows, found, quiet=quiet, output=output)

    return history


def _inspect(kind: str) -> click.Command:
    @click.command("inspect", help=f"Show details of {kind}s.")
    @template_option
    @pretty_option
    @click.argument("refs", metavar="NAME...", nargs=-1, required=True)
    @pass_client
    def inspect(client: Client, output: str, pretty: bool, refs: tuple[str, ...]) -> None:
        def find(ref: str) -> dict[str, Any]:
            item: dict[str, Any] = client.get(f"/{kind}s/{ref}")
            return item | {"Versions": client.get(f"/{kind}s/{item['ID']}/versions")}

        inspect_each(refs, find, output, pretty_secret_or_config if pretty else None)

    return inspect


def _remove(kind: str) -> click.Command:
    @click.command("rm", help=f"Remove {kind}s that no service uses.")
    @click.argument("refs", metavar="NAME...", nargs=-1, required=True)
    @pass_client
    def remove(client: Client, refs: tuple[str, ...]) -> None:
        for_each_ref(refs, lambda ref: client.delete(f"/{kind}s/{ref}"))

    return remove


def _group(kind: str) -> click.Group:
    """Return the commands for secrets or configs."""
    makers = (_create, _update, _list, _history, _inspect, _remove)
    commands = [make(kind) for make in makers]
    return click.Group(
        kind, commands, help=f"Create, show, change and remove {kind}s for services."
    )


def _spec(
    kind: str, name: str, file: Any, labels: tuple[str, ...], template_driver: str | None
) -> dict[str, Any]:
    """Return the spec of a secret or config. Raises UsageError if `file` is a terminal."""
    if file is sys.stdin.buffer and sys.stdin.isatty():
        raise click.UsageError(f"name the FILE that holds the {kind}, or pipe it in")
    data = file.read(_READ_MAX + 1)
    if len(data) > _READ_MAX:
        raise CliError(
            f"the {kind} is too large: a secret may have 500 KiB, and a config 1000 KiB; "
            "put large files into an image or a volume"
        )
    spec: dict[str, Any] = {
        "Name": name,
        "Labels": flag_types.parse_key_values(labels, "--label"),
        "Data": base64.b64encode(data).decode(),
    }
    return spec | ({"Templating": {"Name": template_driver}} if template_driver else {})


secret = _group("secret")
config = _group("config")


def resolve_secret_flags(client: Client, kind: str, texts: tuple[str, ...]) -> list[dict[str, Any]]:
    """Return the values of --secret or --config in the form of a service's spec.

    Raises CliError and UsageError.
    """
    return [parse_secret_flag(kind, text, lambda name: _id(client, kind, name)) for text in texts]


def _id(client: Client, kind: str, name: str) -> str:
    return str(client.get(f"/{kind}s/{name}")["ID"])


def parse_secret_flag(kind: str, text: str, find: Any) -> dict[str, Any]:
    """Return a value of --secret or --config in the form of a service's spec.

    `find` returns the id for a name. Raises UsageError.
    """
    fields = dict(part.partition("=")[::2] for part in text.split(",")) if "=" in text else {}
    known = {"source", "src", "target", "uid", "gid", "mode"}
    source = fields.get("source") or fields.get("src") or ("" if fields else text)
    if not source or set(fields) - known:
        raise click.BadParameter(
            f"{text!r}: write NAME or source=NAME,target=PATH,uid=N,gid=N,mode=OCTAL",
            param_hint=f"--{kind}",
        )
    try:
        mode = int(fields.get("mode", "444"), 8)
    except ValueError as error:
        raise click.BadParameter(
            f"{text!r}: mode must be an octal number, such as 0440", param_hint=f"--{kind}"
        ) from error
    title = kind.capitalize()
    return {
        f"{title}ID": find(source),
        f"{title}Name": source,
        "File": {
            "Name": fields.get("target") or source,
            "UID": fields.get("uid", "0"),
            "GID": fields.get("gid", "0"),
            "Mode": mode,
        },
    }
