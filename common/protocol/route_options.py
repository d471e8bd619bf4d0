"""Parses the options of routes: `shoal.route.OPTION` for all, `shoal.route.NAME.OPTION` for some.

CONTRIBUTING.md has the steps for a new option.
"""

import difflib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from common.errors import Invalid
from common.model import extension_labels as labels
from common.model import route_label
from common.model.route_label import Route
from common.protocol import route_settings as values
from common.protocol.route_settings import RouteSettings

PREFIX = f"{labels.ROUTE}."
OFF = "off"


class Options(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """The options of a route. Managers apply most; `settings` goes to the proxies unchanged."""

    cert: str = ""  # the secret with the certificate; "": one by ACME
    redirect: tuple[str, ...] = ()  # the hosts whose clients are sent to the route's host
    strip: bool = False  # whether tasks get requests without the route's path
    password: str = ""  # the secret with the user and password
    timeout_s: int = 0  # how long a task may be silent during a request; 0: the default
    check: str = ""  # the path whose status shows whether the route works, or "off"
    page: str = ""  # the config with the page for maintenance and outages
    settings: RouteSettings = RouteSettings()


class _Option(NamedTuple):
    field: str  # of `Options` or `RouteSettings`
    read: Callable[[str], Any]  # raises ValueError
    keeps_case: bool = False
    has_off: bool = False  # whether a named route can write "off", which `read` does not know


_OPTIONS = {
    labels.ROUTE_CERT: _Option("cert", values.object_name, keeps_case=True, has_off=True),
    labels.ROUTE_REDIRECT: _Option("redirect", route_label.parse_hosts, keeps_case=True),
    labels.ROUTE_STRIP: _Option("strip", values.switch, keeps_case=True),
    labels.ROUTE_PAGE: _Option("page", values.object_name, keeps_case=True, has_off=True),
    labels.ROUTE_PASSWORD: _Option("password", values.object_name, keeps_case=True, has_off=True),
    labels.ROUTE_TIMEOUT: _Option("timeout_s", values.timeout_s, keeps_case=True),
    labels.ROUTE_CHECK: _Option("check", route_label.parse_check_path, keeps_case=True),
    labels.ROUTE_ALLOW: _Option("allow", values.parse_ranges, has_off=True),
    labels.ROUTE_RATE_LIMIT: _Option("rate_limit", values.rate_limit, has_off=True),
    labels.ROUTE_STICKY: _Option("sticky", values.switch),
    labels.ROUTE_PROTOCOL: _Option("protocol", values.protocol),
    labels.ROUTE_HSTS: _Option("hsts_s", values.hsts_s, has_off=True),
    labels.ROUTE_COMPRESS: _Option("compress", values.switch),
    labels.ROUTE_LOG: _Option("log_ms", values.log_ms),
}
LABELS = tuple(_OPTIONS)
SETTING_LABELS = tuple(
    label for label, option in _OPTIONS.items() if option.field in RouteSettings.__struct_fields__
)


class OptionLabel(NamedTuple):
    """A label of a service that sets an option."""

    key: str  # such as shoal.route.admin.password
    option: str  # such as shoal.route.password
    group: str  # such as admin; "": all routes
    text: str

    @property
    def is_off(self) -> bool:
        """Whether it cancels a default. For all routes, "off" can be the name of a secret."""
        return bool(self.group) and _OPTIONS[self.option].has_off and self.text.lower() == OFF


class ServiceOptions(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    defaults: Options = Options()
    named: Mapping[str, Options] = {}  # by `Route.group`; with the defaults, but not `redirect`

    def of(self, group: str) -> Options:
        return self.named.get(group, self.defaults)

    def redirects(self) -> Iterator[tuple[str, str]]:
        """Yield each redirected host, after the name of the routes to which it leads, or ""."""
        for group, options in {"": self.defaults, **self.named}.items():
            yield from ((group, host) for host in options.redirect)


def label_key(option: str, group: str) -> str:
    """Return the label that sets `option` for the routes with the name `group`, or for all."""
    return f"{PREFIX}{group}.{option.removeprefix(PREFIX)}" if group else option


def split_key(key: str) -> tuple[str, str]:
    """Return the arguments of `label_key`. Any other label is returned as it is, with no name."""
    group, _, last = key.removeprefix(PREFIX).rpartition(".")
    is_named = key.startswith(PREFIX) and group and PREFIX + last in _OPTIONS
    return (PREFIX + last, group) if is_named else (key, "")


def option_labels(given: Mapping[str, str]) -> Iterator[OptionLabel]:
    """Yield the options among the labels of a service, without checking them."""
    for key, text in given.items():
        option, group = split_key(key)
        if option in _OPTIONS:
            yield OptionLabel(key, option, group, text.strip())


def references(given: Mapping[str, str], *options: str) -> list[OptionLabel]:
    """Return the labels that name a secret or config for one of `options`."""
    found = (label for label in option_labels(given) if label.option in options)
    return [label for label in found if label.text and not label.is_off]


def secret_references(given: Mapping[str, str]) -> list[OptionLabel]:
    return references(given, labels.ROUTE_CERT, labels.ROUTE_PASSWORD)


def effective_key(given: Mapping[str, str], option: str, group: str) -> str:
    """Return the label that decides `option` for the routes with this name, if any does."""
    own = label_key(option, group)
    return own if own in given else option


def parse(given: Mapping[str, str], routes: Sequence[Route]) -> ServiceOptions:
    """Return the options in the labels of a service with these routes. Raises Invalid."""
    groups = {route.group for route in routes}
    found = list(option_labels(given))
    defaults = Options()
    for label in found:
        if not label.group:
            defaults = with_label(defaults, label)
    inherited = replace(defaults, redirect=())
    named: dict[str, Options] = {}
    for label in found:
        if not label.group:
            continue
        if label.group not in groups:
            raise _no_such_route(label, sorted(groups - {""}))
        named[label.group] = with_label(named.get(label.group, inherited), label)
    return ServiceOptions(defaults=defaults, named=named)


def with_label(options: Options, label: OptionLabel) -> Options:
    """Return `options` with the value of `label`. Raises Invalid."""
    option = _OPTIONS[label.option]
    is_setting = label.option in SETTING_LABELS
    if label.group and label.option == labels.ROUTE_REDIRECT and label.text.lower() == OFF:
        raise Invalid(
            f"label {label.key[:120]} = {OFF!r}: a route inherits no redirect; remove this label"
        )
    if label.is_off:
        value = getattr(RouteSettings() if is_setting else Options(), option.field)
    else:
        try:
            value = option.read(label.text if option.keeps_case else label.text.lower())
        except ValueError as error:
            raise Invalid(f"label {label.key[:120]} = {label.text[:80]!r}: {error}") from None
    if isinstance(value, values.RateLimit):
        value = replace(value, group=label.group)
    if is_setting:
        return replace(options, settings=replace(options.settings, **{option.field: value}))
    return replace(options, **{option.field: value})


def _no_such_route(label: OptionLabel, names: Sequence[str]) -> Invalid:
    remedy = f"name one in {labels.ROUTE}, as in admin=example.com/admin:8000"
    if names:
        remedy = f"use one of the names in {labels.ROUTE}: {', '.join(names)}"
    return Invalid(f"label {label.key[:120]}: no route has the name {label.group[:80]!r}; {remedy}")


def similar_named_label(key: str) -> str:
    """Return the shoal.route.NAME.OPTION that `key` may mean despite a wrong prefix, or ""."""
    parts = key[:120].rsplit(".", 2)
    if len(parts) < 3 or not difflib.get_close_matches(parts[0], [labels.ROUTE], 1, 0.9):
        return ""
    near = difflib.get_close_matches(parts[2], [one.removeprefix(PREFIX) for one in LABELS], 1, 0.8)
    return label_key(PREFIX + near[0], parts[1]) if near else ""


def unknown_label_remedy(key: str) -> str:
    """Say what to write in place of `key`, which begins with `PREFIX`, but is no option."""
    group, _, last = key[:120].removeprefix(PREFIX).rpartition(".")
    if PREFIX + group in _OPTIONS:
        return f"the route's name comes before the option: {label_key(PREFIX + group, last)}"
    known = LABELS if group else (*LABELS, labels.ROUTE_TRUSTED)
    if near := difflib.get_close_matches(last, [one.removeprefix(PREFIX) for one in known], 1, 0.8):
        return f"the most similar one is {label_key(PREFIX + near[0], group)}"
    names = ", ".join(sorted(label.removeprefix(PREFIX) for label in LABELS))
    return f"write {PREFIX}OPTION or {PREFIX}NAME.OPTION, with one of: {names}"
