"""Compares releases of Shoal, and converts them to versions for Docker's clients."""

import functools
import re

from common.version import VERSION

FIRST = "0.1.0"
# No node of a cluster is older than this release, and neither is `Cluster.release`.
FLOOR = "0.7.0"
# The oldest release that the command works with. It does not rise with the floor: people upgrade
# their command before their clusters, and their scripts have to keep working.
OLDEST_DAEMON = "0.5.0"

# The release of Docker that is most similar to Shoal. Clients derive Shoal's features from it.
_DOCKER = "28.5.0"
_MARK = "+shoal."


@functools.lru_cache(maxsize=100)
def parse_release(release: str) -> tuple[int, int, int]:
    """Return the three numbers of `release`. Missing numbers are 0."""
    found = [int(number) for number in re.findall(r"\d{1,9}", release)[:3]]
    major, minor, patch = found + [0] * (3 - len(found))
    return major, minor, patch


def is_older(release: str, than: str) -> bool:
    """Whether `release` is older than `than`. For example, 0.9.1 is older than 0.10.0."""
    return parse_release(release) < parse_release(than)


def next_release(release: str) -> str:
    """Return the release after `release`, such as 0.6.0 after 0.5.2."""
    major, minor, _ = parse_release(release)
    return f"{major}.{minor + 1}.0"


def is_compatible(release: str) -> bool:
    """Whether this release accepts a node with `release`: from the floor to the next release."""
    too_new = next_release(next_release(VERSION))
    return not is_older(release, FLOOR) and is_older(release, too_new)


def release_for_agent(agent: str) -> str:
    """Return the release that a leader names when it welcomes an agent with the release `agent`.

    An agent leaves a leader that is more than one release ahead, although the gates let the leader
    serve it. So the leader names the latest release that the agent accepts.
    """
    return min(VERSION, next_release(agent or VERSION), key=parse_release)


def describe_mismatch(node: str, managers: str) -> str:
    """Return the error for a node with an incompatible release. It names the one to install."""
    advice = f"install release {managers} on it"
    if is_older(managers, node):
        advice = f"install release {next_release(managers)} on it, and then each release in turn"
    return (
        f"the node's release {node[:40]} does not work with the managers' release {managers[:40]}: "
        + advice
    )


def engine_version(release: str) -> str:
    """Return the engine version for Docker's clients, such as 28.5.0+shoal.0-2-0.

    Shoal's release is written with hyphens, because cAdvisor refuses a text with two version
    numbers such as 28.5.0 and 0.2.0.
    """
    return f"{_DOCKER}{_MARK}{release.replace('.', '-')}"


def release_in_engine_version(engine: str) -> str:
    """Return the release of Shoal in a daemon's engine version.

    Daemons of release 0.1.0 report only the release, without a version of Docker.
    """
    _, mark, release = engine.partition(_MARK)
    return release.replace("-", ".") if mark else engine
