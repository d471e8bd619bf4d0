"""Adds, lists and removes accesses: client certificates with a role."""

import datetime as dt
import ipaddress
import re

from common.clock import Clock
from common.errors import Conflict, Invalid
from common.ids import IdGenerator
from common.model.access_control import (
    ALL_STACKS,
    PATTERN_ADVICE,
    ROOT_ID,
    Access,
    AccessCreate,
    AccessRole,
    AccessRoot,
    is_stack_pattern,
)
from common.to_process import run_in_process
from manager.access import certificates
from manager.api import validate
from manager.queries.lookup import not_found
from manager.store.store import Store, Tx, View

DAYS_MAX = 3650
LIST_MAX = 64  # of stacks and of hosts; the stacks travel with each forwarded request
ACCESSES_MAX = 1000
_HOST = re.compile(r"(?=.{1,253}$)[a-z0-9-]{1,63}(\.[a-z0-9-]{1,63})*")


class ClientCertificates:
    def __init__(self, store: Store, ids: IdGenerator, clock: Clock) -> None:
        self._store = store
        self._ids = ids
        self._clock = clock

    def list(self) -> list[Access]:
        return sorted(self._store.view().all(Access), key=lambda one: one.name)

    async def add(
        self, asked: AccessCreate
    ) -> tuple[Access, AccessRoot, certificates.IssuedCertificate]:
        """Store an access, and return it with its certificate. Raises Invalid, Conflict."""
        stacks, hosts = _validate(asked)
        env_from = _validate_env_from(asked)
        _check_room(self._store.view(), asked.name)
        root, now = await self._root(), self._clock.now().replace(microsecond=0)
        end = now + dt.timedelta(days=asked.days)
        issued = await run_in_process(
            certificates.issue_client_cert, root.certificate, root.key, asked.name, now, end
        )
        access = Access(
            id=self._ids.new(),
            name=asked.name,
            role=asked.role,
            stacks=stacks,
            fingerprint=issued.fingerprint,
            expires_at=end,
            hosts=hosts,
            env_from=env_from,
        )

        def write(tx: Tx) -> Access:
            _check_room(tx, asked.name)
            return tx.put(access)

        return await self._store.update(write), root, issued

    async def remove(self, name: str) -> None:
        """Raises NotFound."""

        def write(tx: Tx) -> None:
            found = tx.find(Access, name=name.lower())
            if not found:
                raise not_found("client certificate", name, (one.name for one in tx.all(Access)))
            tx.delete(Access, found[0].id)

        await self._store.update(write)

    async def _root(self) -> AccessRoot:
        if (found := self._store.view().get(AccessRoot, ROOT_ID)) is not None:
            return found
        made = await run_in_process(certificates.create_root_ca, self._clock.now())
        new = AccessRoot(id=ROOT_ID, certificate=made.certificate, key=made.key)
        return await self._store.update(lambda tx: tx.get(AccessRoot, ROOT_ID) or tx.put(new))


def _check_room(view: View, name: str) -> None:
    if view.has(Access, name=name.lower()):
        raise Conflict(
            f"client certificate {name} already exists; choose another name, or revoke it first: "
            f"shoal access rm {name}"
        )
    if view.count(Access) >= ACCESSES_MAX:
        raise Conflict(f"a cluster has at most {ACCESSES_MAX} client certificates; remove some")


def _validate(asked: AccessCreate) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the stacks and the hosts to store. Raises Invalid."""
    validate.name("client certificate", asked.name)
    if not 0 < asked.days <= DAYS_MAX:
        raise Invalid(f"Days = {asked.days:g} is not valid; use more than 0, up to {DAYS_MAX}")
    stacks = tuple(dict.fromkeys(asked.stacks))
    hosts = tuple(dict.fromkeys(host.lower().removesuffix(".") for host in asked.hosts))
    if max(len(stacks), len(hosts)) > LIST_MAX:
        raise Invalid(f"a client certificate has at most {LIST_MAX} stacks and {LIST_MAX} hosts")
    if asked.role is AccessRole.ADMIN and stacks not in ((), (ALL_STACKS,)):
        raise Invalid("the role admin applies to the whole cluster; name no stack, or use deploy")
    if asked.role is AccessRole.DEPLOY and not stacks:
        raise Invalid(f"the role deploy needs a stack: --stack NAME, or '{ALL_STACKS}' for all")
    _validate_stacks(stacks)
    for host in hosts:
        if not is_valid_host(host):
            raise Invalid(f"host {host[:80]!r} is not valid; give a DNS name or an IP address")
    return stacks or (ALL_STACKS,), hosts


def _validate_env_from(asked: AccessCreate) -> tuple[str, ...]:
    """Return the stacks whose variables the holder may copy. Raises Invalid."""
    stacks = tuple(dict.fromkeys(asked.env_from))
    if stacks and asked.role is not AccessRole.DEPLOY:
        raise Invalid(f"--env-from is for the role deploy, not {asked.role.value}; leave it out")
    if len(stacks) > LIST_MAX:
        raise Invalid(f"--env-from names {len(stacks)} stacks; give at most {LIST_MAX}")
    _validate_stacks(stacks)
    return stacks


def _validate_stacks(stacks: tuple[str, ...]) -> None:
    for stack in stacks if stacks != (ALL_STACKS,) else ():
        if "*" not in stack:
            validate.name("stack", stack)
        elif not is_stack_pattern(stack):
            raise Invalid(f"stack {stack[:80]!r} is not valid: {PATTERN_ADVICE}")


def is_valid_host(text: str) -> bool:
    """Whether a certificate can have `text` as a name."""
    try:
        ipaddress.ip_address(text)
    except ValueError:
        return _HOST.fullmatch(text) is not None
    return "%" not in text
