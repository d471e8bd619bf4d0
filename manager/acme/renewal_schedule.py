"""Decides the next step for a certificate, and what the result of a step changes. Does no I/O.

    due --> probe --> count the attempt --> place the order --> pursue it --> issued
     ^                                                                          |
     +------------------ two thirds of its lifetime later ----------------------+

An attempt is counted, and its pause stored, before the authority hears of it. So leaders that die
in mid-order use no more of the authority's limits than one that fails.
"""

import datetime as dt
import enum

from msgspec.structs import replace

from common.model.certificates import AcmeAccount, AcmeOrder, Certificate, IssuanceAttempts
from common.reason_codes import Reason
from manager.acme.authority_protocol import Advised, Failure, Issued, Pending, Placed

SECOND = dt.timedelta(seconds=1)
# Pauses grow fourfold, which gives five attempts in the first hour. Let's Encrypt allows five
# failed ones for a name in an hour.
FIRST_PAUSE = 15 * SECOND
LONGEST_PAUSE = dt.timedelta(hours=6)
LONGEST_LIMIT_S = 7 * 86400  # the longest window of Let's Encrypt; more counts as a mistake
# Most limits count for one name, so a 429 stops the other names only for this time.
OTHERS_PAUSE = 60 * SECOND
ORDER_LIFETIME = dt.timedelta(hours=1)
POLL_PAUSE_MAX_S = 600
ASK_EVERY = dt.timedelta(hours=6)


class CertificateStep(enum.Enum):
    PLACE = enum.auto()
    PURSUE = enum.auto()
    ASK = enum.auto()


def current_attempts(certificate: Certificate, account: AcmeAccount) -> IssuanceAttempts:
    """Return the attempts that still count after the user's changes of `account`."""
    found = certificate.attempts
    if found.directory != account.directory:
        return IssuanceAttempts(directory=account.directory, generation=account.generation)
    if found.generation != account.generation:
        return replace(clear_backoff(found), generation=account.generation)
    return found


def clear_backoff(attempts: IssuanceAttempts) -> IssuanceAttempts:
    return replace(attempts, count=0, retry_at=attempts.limited_until)


def next_step(
    certificate: Certificate, account: AcmeAccount
) -> tuple[dt.datetime, CertificateStep]:
    """Return the next step, and the earliest time for it."""
    attempts = current_attempts(certificate, account)
    free_at = max(attempts.retry_at, account.paused_until)
    if attempts.order is not None:
        return free_at, CertificateStep.PURSUE
    if certificate.directory != account.directory:  # there is none, or one of another authority
        return free_at, CertificateStep.PLACE
    if certificate.ask_at < certificate.renew_at:
        return max(free_at, certificate.ask_at), CertificateStep.ASK
    return max(free_at, certificate.renew_at), CertificateStep.PLACE


def expires_soon(start: dt.datetime, end: dt.datetime, now: dt.datetime) -> bool:
    """Whether less than a sixth of a certificate's lifetime is left."""
    return end - now < (end - start) / 6


def needs_probe(certificate: Certificate, account: AcmeAccount, now: dt.datetime) -> bool:
    """The probe can fail where the authority would not, so it must not let a certificate end."""
    start, end = certificate.not_before, certificate.not_after
    return account.probes and not (now < end and expires_soon(start, end, now))


def unused_cert_delete_at(certificate: Certificate) -> dt.datetime:
    """Return when a certificate without a route is deleted.

    Until then, a stack that is removed and deployed again finds its certificate, or its pause.
    """
    attempts = certificate.attempts
    until = max(certificate.not_after, attempts.retry_at)
    return max(until, attempts.order.placed_at + ORDER_LIFETIME) if attempts.order else until


def record_attempt(certificate: Certificate, account: AcmeAccount, now: dt.datetime) -> Certificate:
    """Return `certificate` with one more attempt, and the pause for the case that it fails."""
    attempts = current_attempts(certificate, account)
    attempts = replace(attempts, count=attempts.count + 1)
    return replace(certificate, attempts=replace(attempts, retry_at=now + _pause(attempts)))


def apply_order_result(
    certificate: Certificate,
    account: AcmeAccount,
    result: Placed | Pending | Issued | Failure,
    now: dt.datetime,
) -> Certificate:
    """Return `certificate` after a step of an order."""
    attempts = current_attempts(certificate, account)
    order = attempts.order
    if isinstance(result, Placed):
        order = AcmeOrder(url=result.url, key=result.key, placed_at=now)
        return replace(certificate, attempts=replace(attempts, order=order, retry_at=now))
    if isinstance(result, Failure):
        return _failed(certificate, attempts, result, now)
    if order is None:
        return certificate
    if isinstance(result, Pending):
        if (age := now - order.placed_at) < ORDER_LIFETIME:
            pause = max(SECOND + age / 4, min(result.pause_s, POLL_PAUSE_MAX_S) * SECOND)
            return replace(certificate, attempts=replace(attempts, retry_at=now + pause))
        text = "the authority has not finished the order in an hour"
    elif result.not_after > now:
        # Authorities date certificates back, so a short one could be due as soon as it arrives.
        start = max(result.not_before, now)
        return replace(
            certificate,
            chain=result.chain,
            key=order.key,
            not_before=result.not_before,
            not_after=result.not_after,
            status="",
            directory=account.directory,
            renew_at=start + (result.not_after - start) * 2 / 3,
            ask_at=now + ASK_EVERY,
            attempts=IssuanceAttempts(),
        )
    else:
        text = "the new certificate has expired already; check the clock of the leading manager"
    return _failed(certificate, attempts, Failure(text, is_final=True), now)


def apply_renewal_info(
    certificate: Certificate, result: Advised | Failure, now: dt.datetime
) -> Certificate:
    """Return `certificate` with the authority's advice, which can only bring a renewal forward."""
    wanted = result.renew_at if isinstance(result, Advised) else None
    renew_at = min(certificate.renew_at, wanted or certificate.renew_at)
    return replace(certificate, renew_at=renew_at, ask_at=now + ASK_EVERY)


def apply_rate_limit(account: AcmeAccount, failure: Failure, now: dt.datetime) -> AcmeAccount:
    """Return `account` after the authority has asked for a pause."""
    return replace(account, paused_until=now + min(_limit(failure), OTHERS_PAUSE))


def _failed(
    certificate: Certificate, attempts: IssuanceAttempts, failure: Failure, now: dt.datetime
) -> Certificate:
    is_old = attempts.order is not None and now - attempts.order.placed_at > ORDER_LIFETIME
    if failure.is_final or is_old:
        attempts = replace(attempts, order=None)
    elif attempts.order is not None:  # its certificate may be issued already, so keep it
        attempts = replace(attempts, count=attempts.count + 1)
    limited_until = now + _limit(failure)
    retry_at = max(now + _pause(attempts), limited_until)
    attempts = replace(attempts, retry_at=retry_at, limited_until=limited_until)
    reason = Reason.RATE_LIMITED if failure.pause_s else Reason.OTHER
    return replace(certificate, status=failure.text, reason_code=reason.value, attempts=attempts)


def _pause(attempts: IssuanceAttempts) -> dt.timedelta:
    return min(FIRST_PAUSE * (1 << 2 * min(max(attempts.count - 1, 0), 10)), LONGEST_PAUSE)


def _limit(failure: Failure) -> dt.timedelta:
    return min(failure.pause_s, LONGEST_LIMIT_S) * SECOND
