"""What proxies, managers and the command agree on about the requests of routes."""

# A header of the proxy's own answers, and its values
MARK = "Shoal-Proxy"
NO_ROUTE, NO_TASK, NO_RESPONSE = "no-route", "no-task", "no-response"
MAINTENANCE = "maintenance"
MAINTENANCE_HEADER = "Shoal-Maintenance"  # of a status check, with `RouteMaintenance.token`
NOT_ALLOWED = "not-allowed"
TOO_MANY = "too-many"
REFUSAL_MARKS = (NOT_ALLOWED, TOO_MANY, MAINTENANCE)
CHECK_HEADER = "Shoal-Check"  # lets a status check past allowed addresses and rate limits
HEALTH_PATH = "/shoal-health"  # a proxy answers it with 200, unless the request matches a route
PROBE_AGENT = "shoal"  # the user agent of Shoal's own requests to routes
# A header of the leader's probes, and its value. See `worker/network/marked_packets.py`.
TRACE_HEADER, TRACE = "Shoal-Trace", "Z" * 67
CHECK_OFF = "off"  # as the label shoal.route.check: any status is right
WILDCARD = "*."  # a host that begins like this stands for all names with one more label


def wildcard_for_host(host: str) -> str:
    """Return the wildcard that stands for `host`, such as *.example.com for a.example.com."""
    return WILDCARD + host.partition(".")[2]


def health_check_path(prefix: str, check: str) -> str:
    """Return the page that shows whether the route with the path `prefix` works."""
    if check in ("", CHECK_OFF):
        return prefix or "/"
    return check if f"{check.partition('?')[0]}/".startswith(f"{prefix}/") else prefix + check
