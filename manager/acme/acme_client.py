"""Speaks ACME with the library `acme`.

The library blocks, and would cost each manager tens of megabytes permanently. So each request runs
in a child process, and only there are the library and `cryptography` imported.
"""

from collections.abc import Awaitable
from typing import TypeVar
from urllib.parse import urlsplit

from common.config import HttpProxyConfig
from common.errors import Unavailable
from common.model.certificates import AcmeAccount, AcmeOrder
from common.to_process import run_in_process
from common.wire.http_proxies import proxy_for
from manager.acme.authority_protocol import Advised, Failure, Issued, Pending, Placed, Registered

T = TypeVar("T")


class AcmeClient:
    """An `AcmeAuthority` that is reached over the network."""

    def __init__(self, *, proxies: HttpProxyConfig) -> None:
        self._proxies = proxies

    async def register(self, account: AcmeAccount) -> Registered | Failure:
        return await _result(run_in_process(_register, account, self._proxy(account)))

    async def place_order(self, account: AcmeAccount, host: str, replaced: str) -> Placed | Failure:
        return await _result(
            run_in_process(_place_order, account, self._proxy(account), host, replaced)
        )

    async def advance_order(
        self, account: AcmeAccount, host: str, order: AcmeOrder
    ) -> Issued | Pending | Failure:
        return await _result(
            run_in_process(_advance_order, account, self._proxy(account), host, order)
        )

    async def get_renewal_info(self, account: AcmeAccount, chain: str) -> Advised | Failure:
        return await _result(
            run_in_process(_get_renewal_info, account, self._proxy(account), chain)
        )

    def _proxy(self, account: AcmeAccount) -> str:
        return proxy_for(urlsplit(account.directory), self._proxies) or ""


async def _result(running: Awaitable[T]) -> T | Failure:
    try:
        return await running
    except Unavailable as error:
        return Failure(f"the request to the authority did not finish: {error}")


def _register(account: AcmeAccount, proxy: str) -> Registered | Failure:
    from manager.acme.acme_session import AcmeSession

    return AcmeSession(account=account, proxy=proxy).run_step(AcmeSession.register)


def _place_order(account: AcmeAccount, proxy: str, host: str, replaced: str) -> Placed | Failure:
    from manager.acme.acme_session import AcmeSession

    return AcmeSession(account=account, proxy=proxy).run_step(
        AcmeSession.place_order, host, replaced
    )


def _advance_order(
    account: AcmeAccount, proxy: str, host: str, order: AcmeOrder
) -> Issued | Pending | Failure:
    from manager.acme.acme_session import AcmeSession

    return AcmeSession(account=account, proxy=proxy).run_step(
        AcmeSession.advance_order, host, order
    )


def _get_renewal_info(account: AcmeAccount, proxy: str, chain: str) -> Advised | Failure:
    from manager.acme.acme_session import AcmeSession

    return AcmeSession(account=account, proxy=proxy).run_step(AcmeSession.get_renewal_info, chain)
