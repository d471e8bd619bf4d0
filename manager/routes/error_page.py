"""Finds and checks the config that the label `shoal.route.page` names.

The page is public. So a service can name only a config of its own stack.
"""

from collections.abc import Callable, Iterable

from common.errors import Invalid
from common.model.extension_labels import ROUTE_PAGE, STACK
from common.model.secret import Config
from common.model.service import Service, ServiceSpec
from common.protocol import route_options
from manager.specs import extensions
from manager.store.view import View

# With its headers, a page has to fit into one of HAProxy's buffers.
PAGE_BYTES_MAX = 64 * 1024


def choose_config(
    spec: ServiceSpec, page: str, named: Callable[[str], Iterable[Config]]
) -> Config | None:
    """Return the config that `page` means. `named` returns those with a name in lower case."""
    if not page:
        return None
    for name in extensions.candidate_service_names(spec, page):
        for config in named(name):
            if config.spec.labels.get(STACK, "") == spec.labels.get(STACK, ""):
                return config
    return None


def why_unusable(config: Config) -> str:
    """Return what keeps `config` from being a page, and the remedy; or ""."""
    data = config.spec.data
    if config.spec.templating is not None and config.spec.templating.name:
        return "is a template; remove its template driver"
    if len(data) > PAGE_BYTES_MAX:
        return f"has {len(data):,} bytes; use {PAGE_BYTES_MAX:,} at most"
    try:
        is_text = "\0" not in data.decode()
    except UnicodeDecodeError:
        is_text = False
    return "" if is_text else "is not text in UTF-8; save the HTML file in that encoding"


def check_service(view: View, service: Service) -> None:
    """Raise Invalid if `service` names a page that is missing or unusable."""
    for label in route_options.references(service.spec.labels, ROUTE_PAGE):
        _check_page(view, service.spec, label)


def _check_page(view: View, spec: ServiceSpec, label: route_options.OptionLabel) -> None:
    what = f"label {label.key} of {spec.name}"
    config = _config_of(view, spec, label.text)
    if config is None:
        name = label.text[:80]
        if STACK in spec.labels:
            raise Invalid(
                f"{what}: its stack has no config {name!r}; add it to the compose file's "
                "configs:, with file: or content:"
            )
        raise Invalid(
            f"{what}: there is no config {name!r} outside of stacks; create it with: "
            "shoal config create NAME FILE"
        )
    if reason := why_unusable(config):
        raise Invalid(f"{what}: config {config.spec.name} {reason}")


def check_new_config(view: View, config: Config) -> None:
    """Raise Invalid if `config`, just stored, spoils the page of a service."""
    for service in services_using(view, config):
        check_service(view, service)


def services_using(view: View, config: Config) -> list[Service]:
    users = []
    for service in view.find(Service, routed=True):
        labels = route_options.references(service.spec.labels, ROUTE_PAGE)
        pages = filter(None, (_config_of(view, service.spec, label.text) for label in labels))
        if any(page.id == config.id for page in pages) and not service.pending_delete:
            users.append(service)
    return users


def _config_of(view: View, spec: ServiceSpec, page: str) -> Config | None:
    return choose_config(spec, page, lambda name: view.find(Config, name=name))
