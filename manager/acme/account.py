"""What users can do: accept an authority's terms, switch orders off, ask for a renewal."""

import re
import ssl
from urllib.parse import urlsplit

from msgspec.structs import replace

from common.clock import Clock
from common.crypto import der
from common.errors import Conflict, Invalid, NotFound, Unavailable
from common.model.base import ZERO_TIME, Model
from common.model.certificates import ACCOUNT_ID, AcmeAccount, Certificate
from common.model.cluster import Cluster
from common.model.extension_labels import ROUTE_CERT
from common.model.node import Node
from common.model.route_label import normalize_host
from common.model.routes import WILDCARD
from manager.acme import renewal_schedule
from manager.acme.authority_protocol import AcmeAuthority, Failure
from manager.acme.host_certificates import routed_hosts
from manager.store import new_fields
from manager.store.store import Store, Tx, View

_URL_MAX = 500
_ROOTS_MAX = 64 << 10
_EMAIL = re.compile(r"[\w.+'-]{1,64}@[A-Za-z0-9.-]{1,253}", re.ASCII)


class AccountSettings(Model, frozen=True, kw_only=True):
    """A request to order certificates. What it leaves out stays as it is.

    There is no default authority, so that no request reaches one by accident.
    """

    directory: str = ""
    directory_ca: str | None = None
    email: str | None = None
    probes: bool | None = None
    accept_terms: bool = False


class AccountInfo(Model, frozen=True, kw_only=True):
    state: str  # on, off, or undecided
    directory: str  # the authority whose terms were accepted, or ""
    email: str
    probes: bool


def describe_account(view: View) -> AccountInfo:
    found = view.get(AcmeAccount, ACCOUNT_ID)
    state = "undecided" if found is None else "off" if found.is_off else "on"
    found = _account(view)
    return AccountInfo(
        state=state, directory=found.directory, email=found.email, probes=found.probes
    )


async def enable_acme(store: Store, authority: AcmeAuthority, settings: AccountSettings) -> None:
    """Register with the authority, and only then store the settings.

    Raises Conflict, Invalid and Unavailable.
    """
    view = store.view()
    old = _account(view)
    new = _changed(old, settings)
    new_fields.check_fields_supported(new, view.all(Cluster), view.all(Node))
    result = await authority.register(new)
    if isinstance(result, Failure):
        raise (Invalid if result.is_final else Unavailable)(f"nothing was changed: {result.text}")

    def write(tx: Tx) -> None:
        if _account(tx).generation != old.generation:
            raise Conflict("somebody else has changed the settings of certificates; try again")
        tx.put(replace(new, key=result.key, thumbprint=result.thumbprint))

    await store.update(write)


async def disable_acme(store: Store) -> None:
    """Order and renew nothing more. The proxies keep the certificates that they have."""

    def write(tx: Tx) -> None:
        old = _account(tx)
        tx.put(replace(old, is_off=True, generation=old.generation + 1))

    await store.update(write)


async def request_renewal(store: Store, clock: Clock, host: str) -> None:
    """Have the certificate of `host` ordered now. Raises Conflict and NotFound."""
    name = normalize_host(host)

    def write(tx: Tx) -> None:
        routed = next((each for each in routed_hosts(tx) if each.host == name), None)
        if routed is None and name.startswith(WILDCARD):
            raise Conflict(f"Shoal orders no certificate for a wildcard; name one in {ROUTE_CERT}")
        if routed is None:
            raise NotFound(f"no route has the host name {host[:253]!r}; see: shoal certificate ls")
        if routed.secret:
            raise Conflict(f"{name} has a certificate of its own; update secret {routed.secret}")
        account, old = _account(tx), tx.get(Certificate, name) or Certificate(id=name)
        if account.is_off:
            raise Conflict("certificates are not ordered; first run: shoal certificate enable")
        attempts = renewal_schedule.clear_backoff(renewal_schedule.current_attempts(old, account))
        if attempts.limited_until > clock.now():
            until = f"{attempts.limited_until:%Y-%m-%d %H:%M:%S} UTC"
            raise Conflict(f"the authority takes no order for {name} until {until}: {old.status}")
        tx.put(replace(old, status="", renew_at=ZERO_TIME, attempts=attempts))

    await store.update(write)


def _account(view: View) -> AcmeAccount:
    found = view.get(AcmeAccount, ACCOUNT_ID)
    return found or AcmeAccount(id=ACCOUNT_ID, directory="", is_off=True)


def _changed(old: AcmeAccount, settings: AccountSettings) -> AcmeAccount:
    directory = _directory(settings.directory or old.directory)
    if directory != old.directory:
        if not settings.accept_terms:
            raise Invalid(
                f"the terms of the authority at {directory} are not accepted; read them, and add "
                "--accept-terms"
            )
        old = replace(old, directory=directory, directory_ca="", paused_until=ZERO_TIME)
    if settings.email and not _EMAIL.fullmatch(settings.email):
        raise Invalid(f"Email {settings.email[:80]!r} is not one address such as ops@example.com")
    roots = settings.directory_ca
    return replace(
        old,
        directory_ca=old.directory_ca if roots is None else _roots(roots),
        email=old.email if settings.email is None else settings.email,
        probes=old.probes if settings.probes is None else settings.probes,
        is_off=False,
        generation=old.generation + 1,
    )


def _directory(url: str) -> str:
    try:
        parts = urlsplit(url)
        is_valid = parts.scheme == "https" and parts.hostname and parts.port != 0
    except ValueError:
        is_valid = False
    if not is_valid or "@" in url or not re.fullmatch(f"[!-~]{{1,{_URL_MAX}}}", url):
        raise Invalid(
            f"Directory {url[:_URL_MAX]!r} is not the URL of an ACME directory; write it as "
            f"https://HOST/PATH, without credentials, in at most {_URL_MAX} characters"
        )
    return url


def _roots(text: str) -> str:
    """Return only the certificates in `text`."""
    if not text:
        return ""
    if len(text) > _ROOTS_MAX:
        raise Invalid(f"DirectoryCA has more than {_ROOTS_MAX >> 10} KiB; give only the root")
    found = b"\n".join(der.CERTIFICATE.findall(text.encode(errors="replace"))) + b"\n"
    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=found.decode("ascii"))
    except (ValueError, ssl.SSLError) as error:
        raise Invalid("DirectoryCA has no readable certificate; give a PEM file") from error
    return found.decode()
