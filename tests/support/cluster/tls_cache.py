"""Lets the clusters of one process share keys, certificates and TLS handshakes.

They would be much of the work of forming a cluster. The product and OpenSSL still compute each
result, but only once for the same input.
"""

import asyncio
import collections
import contextlib
import datetime as dt
import errno
import functools
import os
import ssl
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

import pytest

from common.crypto import csr, der, tls
from manager.ca import certificates
from tests.support.cluster.product_names import replace_everywhere

Session = tuple[ssl.SSLObject, ssl.SSLObject]  # the client's end, and the server's

_SETTINGS = ("check_hostname", "verify_mode", "verify_flags")

_NOT_YET_VALID, _EXPIRED = 9, 10  # OpenSSL's codes

_cached = functools.lru_cache(maxsize=512)
_verify = _cached(tls._handshake)
_validity_period = _cached(der.validity_period)
_seconds = _cached(ssl.cert_time_to_seconds)
_calls_by_loop = weakref.WeakKeyDictionary[object, collections.Counter[object]]()


class _Recipe(NamedTuple):
    create: Callable[..., ssl.SSLContext]
    arguments: tuple[object, ...]
    changed_settings: tuple[tuple[str, object], ...] = ()


class _EmptyContext(ssl.SSLContext):
    """Has only a daemon's settings and callbacks. The certificates are in a shared context."""

    recipe: _Recipe

    @property
    def shared(self) -> ssl.SSLContext:
        original = _shared_context(self.recipe)
        settings = ((name, getattr(self, name)) for name in _SETTINGS)
        changed = tuple((key, value) for key, value in settings if value != original.settings[key])
        return _shared_context(self.recipe._replace(changed_settings=changed))

    def wrap_bio(self, *arguments: Any, **options: Any) -> ssl.SSLObject:
        return self.shared.wrap_bio(*arguments, **options)


def install(patch: pytest.MonkeyPatch) -> None:
    # Two clusters of one test have the same loop, so they get different keys.
    calls = _calls_by_loop.setdefault(asyncio.get_running_loop(), collections.Counter())

    def replay(function: Callable[..., Any], *arguments: object) -> Any:
        calls[function, arguments] += 1
        return _nth_result(calls[function, arguments], function, arguments)

    for function in (csr.new_csr, certificates.new_root, certificates.sign):
        replace_everywhere(patch, function, functools.partial(replay, function))
    for create in (tls.client_context, tls.server_context, tls.unverified_context):
        replace_everywhere(patch, create, functools.partial(_create_context, create))
    patch.setattr(tls, "shared_unverified_context", functools.cache(tls.unverified_context))
    patch.setattr(tls, "_handshake", _verify_now)
    patch.setattr(der, "validity_period", _validity_period)


def _verify_now(credentials: tls.Credentials, *, timeless: bool, mutual: bool = False) -> Any:
    certificate = _verify(credentials, timeless=True, mutual=mutual)
    if not timeless:
        _check_dates(certificate)
    return certificate


def _check_dates(certificate: Any) -> None:
    """Raise what OpenSSL would raise if it could ask the simulated clock."""
    now = tls.dt.datetime.now(dt.UTC).timestamp()
    if now < _seconds(certificate["notBefore"]):
        code, text = _NOT_YET_VALID, "certificate is not yet valid"
    elif now > _seconds(certificate["notAfter"]):
        code, text = _EXPIRED, "certificate has expired"
    else:
        return
    error = ssl.SSLCertVerificationError(1, f"certificate verify failed: {text}")
    error.verify_code, error.verify_message = code, text
    error.library, error.reason = "SSL", "CERTIFICATE_VERIFY_FAILED"
    raise error


@_cached
def _nth_result(_: int, function: Callable[..., Any], arguments: tuple[object, ...]) -> Any:
    return function(*arguments)


def _create_context(create: Callable[..., ssl.SSLContext], *arguments: object) -> ssl.SSLContext:
    recipe = _Recipe(create, arguments)
    original = _shared_context(recipe)
    context = _EmptyContext(original.protocol)
    context.recipe = recipe
    for name, value in original.settings.items():
        setattr(context, name, value)
    return context


@_cached
def _shared_context(recipe: _Recipe) -> ssl.SSLContext:
    context = recipe.create(*recipe.arguments)
    for name, value in recipe.changed_settings:
        setattr(context, name, value)
    context.settings = {name: getattr(context, name) for name in _SETTINGS}  # the product's
    context.verify_flags |= tls.NO_CHECK_TIME  # OpenSSL would ask the real clock
    return context


def open_session(client: ssl.SSLContext, server: ssl.SSLContext, hostname: str | None) -> Session:
    """Return the ends of a finished handshake. Raises OSError if one of them refuses the other."""
    if isinstance(client, _EmptyContext) and isinstance(server, _EmptyContext):
        shared_end, server_end = _shared_session(client.shared, server.shared, hostname)
        if client.verify_mode != ssl.CERT_NONE and not client.verify_flags & tls.NO_CHECK_TIME:
            _check_dates(shared_end.getpeercert())
    else:
        shared_end, server_end = _shake_hands(client, server, hostname)
    # The class of the client's end checks whether the server's certificate is revoked by now.
    client_end = object.__new__(client.sslobject_class)
    vars(client_end).update(vars(shared_end))
    client_end.do_handshake()
    return client_end, server_end


def _shake_hands(
    client_context: ssl.SSLContext, server_context: ssl.SSLContext, hostname: str | None
) -> Session:
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    client = client_context.wrap_bio(to_client, to_server, server_hostname=hostname)
    server = server_context.wrap_bio(to_server, to_client, server_side=True)
    for side in (client, server):
        with contextlib.suppress(ssl.SSLWantReadError):
            side.do_handshake()
    client.do_handshake()
    try:
        server.do_handshake()
    except ssl.SSLError as error:
        raise OSError(errno.ECONNRESET, os.strerror(errno.ECONNRESET)) from error
    return client, server


_shared_session = _cached(_shake_hands)
