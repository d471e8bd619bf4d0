"""HAProxy's rules that serve a route's page, for its maintenance and for failed requests.

A page is a file, so HAProxy gives none of its bytes a meaning. A change of it needs a reload: from
a map, HAProxy would send line ends as %0A.
"""

from collections.abc import Iterable, Iterator

from common.model import routes
from common.protocol.route_table import RouteEntry
from worker.proxy import address_ranges, option_rules
from worker.proxy import maintenance_maps as maps
from worker.proxy.haproxy_state import DIRECTORY, map_file_path

RETRY_AFTER_S = 120
DEFAULT_PAGE = b"""\
<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width">
<title>Temporarily unavailable</title>
<style>
html { color-scheme: light dark; font: 1.1rem/1.5 system-ui, sans-serif }
body { max-width: 36rem; margin: 25vh auto 0; padding: 0 1rem; text-align: center }
</style>
<h1>Temporarily unavailable</h1>
<p>Please try again in a few minutes.</p>
</html>
"""
DEFAULT_FILE = maps.page_file_name(DEFAULT_PAGE)
_MARKS = {502: routes.NO_RESPONSE, 503: routes.NO_TASK, 504: routes.NO_RESPONSE}

# For a frontend that has set txn.backend and X-Real-IP.
# Its ACL `token` matches the challenges of ACME. Asking `has_digits` sets txn.digits, so that
# other requests need no rule for it.
CHOOSE_BACKEND = f"""\
  acl closed var(txn.backend),map({map_file_path(maps.MAINTENANCE)}),set-var(txn.pass) -m found
  acl closed var(txn.host),map({map_file_path(maps.MAINTENANCE)}),set-var(txn.pass) -m found
  acl has_pass req.hdr({routes.MAINTENANCE_HEADER}),sha2,hex,secure_memcmp(txn.pass) -m bool
  acl has_digits '{address_ranges.VISITOR_DIGITS},set-var(txn.digits)' -m found
  acl visitor_passes {option_rules.in_ranges(maps.ALLOWED)}
  acl visitor_passes {option_rules.in_ranges(maps.ALLOWED, by="txn.host")}
  use_backend maintenance if closed !token !has_pass !has_digits
  use_backend maintenance if closed !token !has_pass !visitor_passes"""


def page_files(entries: Iterable[RouteEntry]) -> dict[str, bytes]:
    pages = [DEFAULT_PAGE, *(route.page for route in entries if route.page)]
    return {maps.page_file_name(page): page for page in pages}


def error_rules(file_name: str) -> str:
    """Return the lines with which a section answers the requests that have failed."""
    replies = (_reply(status, mark, file_name) for status, mark in _MARKS.items())
    return "\n".join(f"  http-error {reply}" for reply in replies)


def backend(file_names: Iterable[str]) -> Iterator[str]:
    """Yield the lines of the backend for maintenance, whose 503 is no error of any route.

    The rules of `special` come first, so a password also protects the page.
    """
    yield "backend maintenance from special"
    yield "  http-request set-log-level silent"
    yield f"  http-request set-var(txn.page) var(txn.backend),map({map_file_path(maps.PAGES)})"
    for name in sorted(set(file_names)):
        yield f"{_maintenance_rule(name)} if {{ var(txn.page) -m str {name} }}"
    yield _maintenance_rule(DEFAULT_FILE)


def _maintenance_rule(file_name: str) -> str:
    reply = _reply(503, routes.MAINTENANCE, file_name)
    return f"  http-request return {reply} hdr Retry-After {RETRY_AFTER_S}"


def _reply(status: int, mark: str, file_name: str) -> str:
    return (
        f'status {status} content-type "text/html; charset=utf-8" '
        f"file {DIRECTORY}/files/{file_name} hdr Cache-Control no-store hdr {routes.MARK} {mark}"
    )
