"""Options that many commands share, and functions that run an action for several objects."""

from collections.abc import Callable, Iterable
from typing import Any, TypeVar

import click

from cli.client.client import Client
from cli.client.errors import ApiError, CliError
from cli.flags.option_groups import combine_options
from cli.output import format as fmt

F = TypeVar("F", bound=Callable[..., Any])

pass_client = click.make_pass_decorator(Client)


class _Container(click.ParamType[str]):
    """The name or id of a container. It may begin with a slash, as in the output of `inspect`."""

    name = "container"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        if not value:
            self.fail("the name is empty; give the name or id of a container", param, ctx)
        return str(value).removeprefix("/")


CONTAINER = _Container()


def explicit_flags(ctx: click.Context) -> dict[str, Any]:
    """Return the parameters that the user gave, even if a value is the same as the default."""
    source = click.core.ParameterSource
    return {
        name: value
        for name, value in ctx.params.items()
        if ctx.get_parameter_source(name) not in (source.DEFAULT, source.DEFAULT_MAP)
    }


def for_each_ref(
    refs: Iterable[str],
    act: Callable[[str], object],
    *,
    say: str | None = "{ref}",
    may_lack: bool = False,
) -> None:
    """Call `act` for each name or id in `refs`, and print the text `say` after each success.

    In `say`, {ref} stands for the name. If `act` raises ApiError, continue with the next object,
    and raise CliError at the end. With `may_lack`, print an error for a missing object, but raise
    no CliError for it.
    """
    refused = []
    for ref in dict.fromkeys(refs):
        try:
            act(ref)
        except ApiError as error:
            if may_lack and error.status == 404:
                click.echo(f"Error: {error}", err=True)
            else:
                refused.append(str(error))
        else:
            if say is not None:
                click.echo(say.format(ref=ref))
    if refused:
        raise CliError("\nError: ".join(refused))


def inspect_each(
    refs: Iterable[str],
    find: Callable[[str], Any],
    output: str,
    pretty: Callable[[Any], str] | None = None,
) -> None:
    """Print the objects that `find` returns for `refs`.

    The objects are printed as JSON, with the template `output`, or as the text that `pretty`
    returns. If `find` raises ApiError, continue with the next object, and raise CliError at the
    end. Also raises CliError if both `output` and `pretty` are given.
    """
    if pretty is not None and output:
        raise CliError("--pretty and --format cannot be combined; give one of them")
    found: list[Any] = []
    try:
        for_each_ref(refs, lambda ref: found.append(find(ref)), say=None)
    finally:
        if found and pretty is not None:
            click.echo("\n\n".join(map(pretty, found)))
        elif found:
            fmt.show_json(found, output)


class OutputFormat(click.ParamType[str]):
    """The value of --format: json, a Go template, or the default form, which is a table or text."""

    name = "format"

    def __init__(self, usual: str) -> None:
        self._usual = usual

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        if value not in (self._usual, "json") and "{{" not in value:
            known = f"write {self._usual}, json, or a template such as '{{{{.Name}}}}'"
            self.fail(f"{value!r}: {known}", param, ctx)
        return str(value)


output_option = click.option(
    "--format",
    "output",
    type=OutputFormat("table"),
    default="table",
    metavar="table|json|TEMPLATE",
    help="Print a table, one JSON object on each line, or each row with a Go template: "
    "{{.Status}} is the column STATUS, and `table` before the template adds headings "
    "(default: table).",
)


def text_format_option(*names: str) -> Callable[[F], F]:
    """Return a decorator that adds --format text|json|TEMPLATE.

    `names` are the option's short names.
    """
    return click.option(
        *names,
        "--format",
        "output",
        type=OutputFormat("text"),
        default="text",
        metavar="text|json|TEMPLATE",
        help="Print text, JSON, or a Go template such as '{{json .}}' (default: text).",
    )


template_option = click.option(
    "-f",
    "--format",
    "output",
    default="",
    metavar="TEMPLATE",
    help="Print each object with this Go template, such as '{{json .}}' (default: as JSON with "
    "line breaks).",
)
pretty_option = click.option(
    "--pretty", is_flag=True, help="Print the most important details as readable text."
)
quiet_option = click.option("-q", "--quiet", is_flag=True, help="Print ids only.")
filter_option = click.option(
    "-f",
    "--filter",
    "wanted",
    multiple=True,
    metavar="NAME=VALUE",
    help="Show only what matches, such as label=test; repeatable.",
)
list_options = combine_options(filter_option, quiet_option, output_option)
no_wait_option = click.option(
    "-d",
    "--detach",
    is_flag=True,
    help="Return at once, without waiting until the tasks are running.",
)
quiet_wait_option = click.option(
    "-q", "--quiet", is_flag=True, help="Wait without showing progress."
)
