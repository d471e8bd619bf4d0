"""Switches on IPv6 for links of this machine, and IPv6 forwarding.

Normally, a machine that forwards IPv6 ignores router advertisements, and loses the addresses and
the default route that it got from them. To prevent this, links that accept advertisements are set
to accept them always.
"""

from contextlib import suppress
from pathlib import Path

from common.errors import Unavailable

# IPv6 settings of the calling thread's network namespace
_CONF = Path("/proc/sys/net/ipv6/conf")
_BRIDGED = Path("/proc/sys/net/bridge/bridge-nf-call-ip6tables")
# values of accept_ra: accept advertisements unless the machine forwards; accept them always
_LISTENS, _LISTENS_ALWAYS = "1", "2"


def enable_ipv6(link: str) -> bool:
    """Switch on IPv6 for `link`, and IPv6 forwarding for the machine. Raises Unavailable.

    Return whether forwarding was off before. Duplicate address detection is off for `link`, because
    its addresses are unique.
    """
    try:
        for name, value in (("accept_dad", "0"), ("accept_ra", "0"), ("disable_ipv6", "0")):
            (_CONF / link / name).write_text(value)
        return _forward()
    except OSError as error:
        raise Unavailable(
            f"this machine cannot forward IPv6 ({error.filename}: {error.strerror})"
        ) from error


def can_publish_on_loopback() -> bool:
    """Whether published ports at ::1 can lead to containers.

    They cannot if the kernel applies ip6tables rules to bridged packets
    (`bridge-nf-call-ip6tables`): replies then get the destination ::1 too early, and are dropped.
    """
    try:
        return _BRIDGED.read_text().strip() == "0"
    except OSError:
        return True


def _forward() -> bool:
    every = _CONF / "all" / "forwarding"
    if every.read_text().strip() == "1":
        return False
    for link in _CONF.iterdir():
        accept = link / "accept_ra"
        with suppress(FileNotFoundError):  # links of ended containers disappear at any time
            if link.name != "all" and accept.read_text().strip() == _LISTENS:
                accept.write_text(_LISTENS_ALWAYS)
    every.write_text("1")
    return True
