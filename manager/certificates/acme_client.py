"""Speaks ACME with the library `acme`.

The library blocks, and would cost each manager tens of megabytes permanently. So each request runs
in a child process, and only there are the library and `cryptography` imported.
"""

from collections.abc import Awaitable
from typing import TypeVar
from urllib.parse import urlsplit

from common.config import Proxies
from common.errors import Unavailable
from common.model.certificates import AcmeAccount, Order
from common.to_process import run_in_process
from common.wire.proxies import proxy_for
from manager.certificates.authority import Advised, Failure, Issued, Pending, Placed, Registered

T = TypeVar("T")


class AcmeClient:
    """An `Authority` that is reached over the network."""

    def __init__(self, *, proxies: Proxies) -> None:
        self._proxies = proxies

    async def register(self, account: AcmeAccount) -> Registered | Failure:
        return await _result(run_in_process(_register, account, self._proxy(account)))

    async def place(self, account: AcmeAccount, host: str, replaced: str) -> Placed | Failure:
        return await _result(run_in_process(_place, account, self._proxy(account), host, replaced))

    async def pursue(
        self, account: AcmeAccount, host: str, order: Order
    ) -> Issued | Pending | Failure:
        return await _result(run_in_process(_pursue, account, self._proxy(account), host, order))

    async def advise(self, account: AcmeAccount, chain: str) -> Advised | Failure:
        return await _result(run_in_process(_advise, account, self._proxy(account), chain))

    def _proxy(self, account: AcmeAccount) -> str:
        return proxy_for(urlsplit(account.directory), self._proxies) or ""


async def _result(running: Awaitable[T]) -> T | Failure:
    try:
        return await running
    except Unavailable as error:
        return Failure(f"the request to the authority did not finish: {error}")


def _register(account: AcmeAccount, proxy: str) -> Registered | Failure:
    from manager.certificates.acme_session import Session

    return Session(account=account, proxy=proxy).run(Session.register)


def _place(account: AcmeAccount, proxy: str, host: str, replaced: str) -> Placed | Failure:
    from manager.certificates.acme_session import Session

    return Session(account=account, proxy=proxy).run(Session.place, host, replaced)


def _pursue(
    account: AcmeAccount, proxy: str, host: str, order: Order
) -> Issued | Pending | Failure:
    from manager.certificates.acme_session import Session

    return Session(account=account, proxy=proxy).run(Session.pursue, host, order)


def _advise(account: AcmeAccount, proxy: str, chain: str) -> Advised | Failure:
    from manager.certificates.acme_session import Session

    return Session(account=account, proxy=proxy).run(Session.advise, chain)
