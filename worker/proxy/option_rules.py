"""HAProxy's rules for the labels of `common/protocol/route_settings.py`.

The rules are the same for all routes. They find their values in maps, by the route's backend. They
take the visitor's address from X-Real-IP, which the frontends always set, because the second pass
of `file_requests.py` has no connection to the visitor.
"""

from common.model.routes import CHECK_HEADER, MARK, NOT_ALLOWED, TOO_MANY
from common.protocol.route_settings import PERIODS_S
from worker.proxy import address_ranges
from worker.proxy.haproxy_state import map_file_path

_CLIENTS_MAX = 50_000  # in each table of rates; a full one takes 10 MB, and forgets its oldest


def _option(name: str) -> str:
    return f"var(txn.backend),map({map_file_path(name)})"


def in_ranges(list_map: str, by: str = "txn.backend") -> str:
    """Return the criterion that txn.digits is in the list that this map names for `by`."""
    ranges = map_file_path(address_ranges.MAP)
    list_id = f"var({by}),map({map_file_path(list_map)})"
    return f"{list_id},concat(:,txn.digits),map_beg({ranges}) -m found"


TABLES = "\n".join(
    f"backend rate-{period_s} from plain\n"
    f"  stick-table type binary len 20 size {_CLIENTS_MAX} expire {period_s}s "
    f"store http_req_rate({period_s}s)"
    for period_s in PERIODS_S.values()
)


def _rate_rules(period_s: int) -> str:
    """Return the rules for one period. Refused requests do not count, so waiting always helps."""
    applies = f"{{ var(txn.period) -m int {period_s} }}"
    rate = f"var(txn.visitor),table_http_req_rate(rate-{period_s})"
    return f"""\
  http-request return status 429 content-type text/plain hdr {MARK} {TOO_MANY} \
hdr Retry-After {period_s} string "Too many requests.\\n" \
if {applies} {{ {rate},sub(txn.most) ge 0 }}
  http-request track-sc1 var(txn.visitor) table rate-{period_s} if {applies}"""


_RATE_RULES = "\n".join(map(_rate_rules, PERIODS_S.values()))

# For special backends, which define the ACL `https`. If an address cannot be read, it is refused.
# Only the first attempt for a file counts as a request. One IPv6 client has a whole /64.
SPECIAL_RULES = f"""\
  acl expects_token {_option("check")},set-var(txn.check) -m found
  acl has_token req.fhdr({CHECK_HEADER}),sha2,hex,secure_memcmp(txn.check) -m bool
  acl restricted {_option("allow")} -m found
  acl allowed {in_ranges("allow")}
  acl limited {_option("rate")},set-var(txn.rate) -m found
  acl exempt var(txn.exempt) -m found
  acl repeated sc0_http_req_cnt gt 1
  acl counted var(txn.period) -m found
  http-request set-var(txn.hsts) {_option("hsts")} if https
  http-request set-var(txn.exempt) bool(1) if expects_token has_token
  http-request del-header {CHECK_HEADER}
  http-request set-var(txn.digits) '{address_ranges.VISITOR_DIGITS}' if restricted || limited
  http-request return status 403 content-type text/plain hdr {MARK} {NOT_ALLOWED} \
string "Your address is not allowed.\\n" if restricted !allowed !exempt
  http-request set-var(txn.period) var(txn.rate),field(1,/) if limited !exempt !repeated
  http-request set-var(txn.most) var(txn.rate),field(2,/) if counted
  http-request set-var(txn.visitor) var(txn.digits),bytes(0,18),concat(/,txn.rate),sha1 if counted
{_RATE_RULES}
  http-after-response set-header Strict-Transport-Security max-age=%[var(txn.hsts)] \
if {{ var(txn.hsts) -m found }}"""

# For a frontend in which the ACL `routed` sets txn.backend. The log takes the level notice.
LOG_RULES = f"""\
  acl logged {_option("log")},set-var(txn.slow) -m found
  http-request set-var(txn.due) date(0,ms),add(txn.slow) if routed logged
  http-request set-log-level notice if {{ var(txn.slow) -m int 0 }}
  http-response set-log-level notice if {{ date(0,ms),sub(txn.due) ge 0 }}"""
