"""The route table, which the dispatcher sends with the assignments of nodes that have a proxy."""

import msgspec


class RouteEntry(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    host: str
    path: str
    service: str  # its name
    servers: tuple[str, ...]  # ADDRESS:PORT of the tasks that can take requests


class RouteChange(msgspec.Struct, frozen=True, kw_only=True):
    """A change of the route table. An empty value removes its key.

    A `complete` change replaces the whole table. `thumbprint` and `trusted` are always complete.
    """

    complete: bool = False
    routes: dict[str, tuple[RouteEntry, ...]] = {}  # by service id
    certificates: dict[str, bytes] = {}  # host -> chain and key (PEM), not checked yet
    thumbprint: str = ""  # of the ACME account
    trusted: tuple[str, ...] = ()  # address ranges whose X-Forwarded-For is believed

    def __repr__(self) -> str:
        return f"RouteChange({len(self.routes)} services, {len(self.certificates)} certificates)"
