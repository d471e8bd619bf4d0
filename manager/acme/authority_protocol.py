"""The requests to a certificate authority and their results, as the leader sees them."""

import datetime as dt
from typing import Protocol

import msgspec

from common.model.certificates import AcmeAccount, AcmeOrder


class Failure(msgspec.Struct, frozen=True, tag=True):
    """Why a request failed. `text` is for users."""

    text: str
    is_final: bool = False  # the order cannot succeed any more
    pause_s: float = 0  # for so long, the authority wants no such request


class Registered(msgspec.Struct, frozen=True, tag=True):
    key: str
    thumbprint: str


class Placed(msgspec.Struct, frozen=True, tag=True):
    url: str
    key: str


class Pending(msgspec.Struct, frozen=True, tag=True):
    """The authority still works on the order."""

    pause_s: float = 0  # it wants to be asked again after this time


class Issued(msgspec.Struct, frozen=True, tag=True):
    chain: str
    not_before: dt.datetime
    not_after: dt.datetime


class Advised(msgspec.Struct, frozen=True, tag=True):
    """The time at which the authority wants a renewal (RFC 9773), if it names one."""

    renew_at: dt.datetime | None


class AcmeAuthority(Protocol):
    """The authority that `account` names. Each call takes some seconds at most."""

    async def register(self, account: AcmeAccount) -> Registered | Failure:
        """Create or update the account. If it has no key, create one."""
        ...

    async def place_order(self, account: AcmeAccount, host: str, replaced: str) -> Placed | Failure:
        """Create an order, and ask for the validation of `host`.

        `replaced` is the present chain if this authority has issued it, and otherwise "".
        """
        ...

    async def advance_order(
        self, account: AcmeAccount, host: str, order: AcmeOrder
    ) -> Issued | Pending | Failure:
        """Continue `order` from whichever state it has at the authority."""
        ...

    async def get_renewal_info(self, account: AcmeAccount, chain: str) -> Advised | Failure: ...
