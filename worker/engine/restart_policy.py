"""Decides when a container that has ended is started again. Does no I/O."""

from common.model.container import RestartPolicy

_FIRST_S, _LONGEST_S = 0.1, 60.0
_STABLE_S = 10.0  # after a run of this many seconds, the next delay is the shortest one again


def restart_delay_s(
    rule: RestartPolicy,
    *,
    exit_code: int,
    manually_stopped: bool,
    restarts: int,
    ran_s: float,
    last_s: float,
) -> float | None:
    """Return the seconds until the next start, or None if the container is not restarted.

    The delay begins at 0.1 s and doubles with each restart, up to 60 s. After a run of 10 s, it
    begins at 0.1 s again. `last_s` is the last delay.
    """
    if not _allows(rule, exit_code, manually_stopped, restarts):
        return None
    if ran_s >= _STABLE_S or last_s <= 0:
        return _FIRST_S
    return min(last_s * 2, _LONGEST_S)


def should_start_at_boot(
    rule: RestartPolicy, *, exit_code: int, manually_stopped: bool, restarts: int
) -> bool:
    """Whether a container that has ended is started together with the daemon.

    With `always`, it is started even if a user has stopped it. With the other policies, it is
    started if the running daemon would restart it after such an end.
    """
    return rule.name == "always" or _allows(rule, exit_code, manually_stopped, restarts)


def _allows(rule: RestartPolicy, exit_code: int, manually_stopped: bool, restarts: int) -> bool:
    if manually_stopped or rule.name in ("", "no"):
        return False
    if rule.name == "on-failure":
        most = rule.maximum_retry_count
        return exit_code != 0 and (not most or restarts < most)
    return True
