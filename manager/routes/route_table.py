"""Keeps the route table, and calculates its changes for the nodes that have a proxy. Does no I/O.

It goes out with the assignments. So a node that confirms an assignment also confirms that its proxy
sends no more requests to the tasks that are to stop (`stop_barrier.py`).

The last task of a release *lingers*: it gets no pages any more, but for some seconds it still gets
the requests for files that the other releases lack.
"""

import contextlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from common.errors import Invalid
from common.model import extension_labels, proxy_network, route_label
from common.model.base import Object
from common.model.certificates import AcmeAccount, Certificate
from common.model.cluster import Cluster
from common.model.secret import Config, Secret
from common.model.service import RouteMaintenance, Service, ServiceBaseline
from common.model.task import Task
from common.protocol import route_options
from common.protocol.route_table import (
    RELEASES_MAX,
    STOPPED_DIGEST,
    Maintenance,
    RouteChange,
    RouteEntry,
    RouteOptions,
    server_name,
)
from manager.routes import baselines, error_page, maintenance, route_password
from manager.routes.cookie_domains import cookie_domains
from manager.routes.listing import ServiceRoute, service_routes
from manager.routes.releases import by_release
from manager.specs import extensions, revisions
from manager.specs.outdated_tasks import matches_spec

LINGER_S = 5.0  # as long as an update watches its new tasks anyway
SHORT_LINGER_S = 3.0  # if the task's successor may be waiting for it to stop
_ROUTE = extension_labels.ROUTE

TasksOfService = Callable[[str], Iterable[Task]]


class _Listener(NamedTuple):
    port: int
    protocol: str


class _Target(NamedTuple):
    """Where proxies reach a task."""

    address: str  # "": nowhere
    listeners: Mapping[str, _Listener]  # by route, where they may differ from those of the service


class RouteTable:
    """The routes and certificates that proxies should have. The dispatcher's `RouteSource`."""

    kinds: tuple[type[Object], ...] = (Certificate, AcmeAccount, ServiceBaseline, RouteMaintenance)

    def __init__(self, serving: TasksOfService, starting: TasksOfService = lambda _: ()) -> None:
        """`serving` returns the tasks that can take requests, `starting` those that will."""
        self._serving = serving
        self._starting = starting
        self._lingering: dict[str, Task] = {}  # by id
        self._routes: dict[str, list[ServiceRoute]] = {}  # by service id
        self._secrets: dict[str, Secret] = {}  # current versions, by name in lower case
        self._configs: dict[str, list[Config]] = {}  # the same
        self._maintenances: dict[str, RouteMaintenance] = {}  # by id
        self._issued: dict[str, bytes] = {}  # by host
        self._answers: dict[str, baselines.Answers] = {}  # by service id
        self._thumbprint = ""
        self._cluster: Cluster | None = None
        self._trusted: tuple[str, ...] = ()
        self._stale: dict[str, None] = {}  # ids of services whose entries may have changed
        self._has_news = False  # whether anything else may have changed
        self._table = RouteChange(complete=True)  # as of the last `pop_change`

    @property
    def is_dirty(self) -> bool:
        return self._has_news or bool(self._stale)

    @property
    def snapshot(self) -> RouteChange:
        """Return the whole table, as of the last `pop_change`."""
        return self._table

    def forget_certificates(self) -> None:
        """Forget all but the services, before the whole store is observed again."""
        self._secrets, self._issued, self._thumbprint = {}, {}, ""
        self._stale |= dict.fromkeys(self._answers)
        self._answers = {}
        self._configs = {}
        self._maintenances = {}
        self._stale |= dict.fromkeys(self._routes)
        self._has_news = True

    def observe(self, object: Object, *, removed: bool) -> None:
        match object:
            case Service():
                self._put_service(object, removed=removed)
            case ServiceBaseline():
                self._answers.pop(object.id, None)
                if not removed:
                    self._answers[object.id] = object.answers
                self._stale[object.id] = None
            case Secret():
                name = object.spec.name.lower()
                if not (removed or object.needed_by):
                    self._secrets[name] = object
                elif name in self._secrets and self._secrets[name].id == object.id:
                    del self._secrets[name]
                self._has_news |= bool(self._routes)
            case Config():
                self._put_config(object, removed=removed)
            case RouteMaintenance():
                self._put_maintenance(object, removed=removed)
            case Certificate():
                self._issued.pop(object.id, None)
                if object.chain and not removed:
                    self._issued[object.id] = f"{object.chain}\n{object.key}".encode()
                self._has_news = True
            case Cluster():
                if self._cluster is None or self._cluster.root_ca != object.root_ca:
                    self._stale |= dict.fromkeys(self._routes)
                self._cluster = object
            case AcmeAccount():
                self._thumbprint = "" if removed else object.thumbprint
                self._has_news = True

    def _put_service(self, service: Service, *, removed: bool) -> None:
        had = self._routes.pop(service.id, None)
        if not removed and (found := service_routes(service)):
            self._routes[service.id] = found
        if had or service.id in self._routes:
            self._stale[service.id] = None
            self._has_news = True
        elif proxy_network.is_proxy(service.spec) and not (removed or service.pending_delete):
            self._trusted = extensions.parse_stored(service.spec).trusted
            self._has_news = True

    def _put_config(self, config: Config, *, removed: bool) -> None:
        name = config.spec.name.lower()
        if not (removed or config.needed_by):
            self._configs[name] = [config]
        elif any(current.id == config.id for current in self._configs.get(name, ())):
            del self._configs[name]
        for service_id, listed in self._routes.items():
            if any(route.page for route in listed):
                self._stale[service_id] = None

    def _put_maintenance(self, stored: RouteMaintenance, *, removed: bool) -> None:
        self._maintenances.pop(stored.id, None)
        if not removed:
            self._maintenances[stored.id] = stored
        for service_id, listed in self._routes.items():
            if any(route.host == stored.host for route in listed):
                self._stale[service_id] = None

    def on_task_changed(self, task: Task) -> None:
        if task.service_id in self._routes:
            self._stale[task.service_id] = None

    def start_lingering(self, stopping: Iterable[Task]) -> dict[str, float]:
        """Let one task linger for each release that ends. Return its id, and for how long."""
        by_service: dict[str, list[Task]] = {}
        for task in stopping:
            if task.service_id in self._routes and task.status.is_up and _address(task):
                by_service.setdefault(task.service_id, []).append(task)
        seconds = {}
        for service_id, tasks in by_service.items():
            serving = list(self._serving(service_id))
            if not serving:
                continue  # no visitor gets this far, and a successor may be waiting
            slots = {task.slot or task.node_id for task in serving}
            stopping_ids = {task.id for task in tasks}
            for release in by_release(self._routes[service_id][0].service, tasks + serving):
                if all(task.id in stopping_ids for task in release):
                    task = release[0]
                    is_replaced = (task.slot or task.node_id) in slots
                    seconds[task.id] = LINGER_S if is_replaced else SHORT_LINGER_S
                    self._lingering[task.id] = task
                    self.on_task_changed(task)
        return seconds

    def end_lingering(self, task_id: str) -> bool:
        """Send the task no more requests. Return whether it has lingered."""
        task = self._lingering.pop(task_id, None)
        if task is not None:
            self.on_task_changed(task)
        return task is not None

    def pop_change(self) -> RouteChange | None:
        """Return the change since the last call, or None."""
        if not self.is_dirty:
            return None
        old = self._table
        if self._has_news:  # a secret may have changed
            self._stale |= {
                id: None
                for id, listed in self._routes.items()
                if any(route.password for route in listed)
            }
        fresh = {id: self._entries(id) for id in self._stale}
        changed = {id: new for id, new in fresh.items() if new != old.routes.get(id, ())}
        certificates, renewed = old.certificates, {}
        if self._has_news:
            certificates = self._certificates()
            renewed = dict.fromkeys(old.certificates.keys() - certificates.keys(), b"")
            renewed |= {h: pem for h, pem in certificates.items() if old.certificates.get(h) != pem}
        self._stale, self._has_news = {}, False
        if not (changed or renewed) and (old.thumbprint, old.trusted) == self._settings:
            return None
        thumbprint, trusted = self._settings
        self._table = RouteChange(
            complete=True,
            routes={id: entries for id, entries in (old.routes | changed).items() if entries},
            certificates=certificates,
            thumbprint=thumbprint,
            trusted=trusted,
        )
        return RouteChange(
            routes=changed, certificates=renewed, thumbprint=thumbprint, trusted=trusted
        )

    @property
    def _settings(self) -> tuple[str, tuple[str, ...]]:
        return self._thumbprint, self._trusted

    def _entries(self, service_id: str) -> tuple[RouteEntry, ...]:
        if service_id not in self._routes:
            return ()
        service = self._routes[service_id][0].service
        tasks = list(self._serving(service_id))
        running = tasks + [t for t in self._lingering.values() if t.service_id == service_id]
        releases = by_release(service, running)
        awaits = len(by_release(service, [*running, *self._starting(service_id)])) > len(releases)
        if len(releases) < 2 and not awaits:
            releases = []
        targets = [_target(service, task) for task in tasks]
        of_releases = [
            [_target(service, task) for task in release] for release in releases[:RELEASES_MAX]
        ]
        listed = self._routes[service_id]
        domains = cookie_domains(route.host for route in listed if route.settings.sticky)
        entries, pages = [], set()
        for route in listed:
            entry = self._entry(route, targets, of_releases, domains, awaits_release=awaits)
            if route.page not in pages:
                pages.add(route.page)
                entry = replace(entry, page=self._page(route))
            entries.append(self._with_maintenance(route, entry))
        return tuple(entries)

    def _page(self, route: ServiceRoute) -> bytes:
        spec = route.service.spec
        page = error_page.choose_config(spec, route.page, lambda name: self._configs.get(name, ()))
        return b"" if page is None or error_page.why_unusable(page) else page.spec.data

    def _with_maintenance(self, route: ServiceRoute, entry: RouteEntry) -> RouteEntry:
        stored = self._maintenances.get(maintenance.maintenance_id(route.stack, route.host))
        if stored is None and route.service.stopped_at and not route.redirect:
            closed = Maintenance(digest=STOPPED_DIGEST, servers=entry.servers)
            return replace(entry, maintenance=closed, servers=())
        if stored is None:
            return entry
        exceptions = Maintenance(
            digest=route_password.token_digest(stored.token),
            allow=stored.allow,
            servers=entry.servers,
        )
        return replace(entry, maintenance=exceptions, servers=())

    def _entry(
        self,
        route: ServiceRoute,
        targets: list[_Target],
        releases: Sequence[list[_Target]],
        domains: Mapping[str, str],
        *,
        awaits_release: bool,
    ) -> RouteEntry:
        secret_id = digest = ""
        if secret := self._secret(route, route.password):
            with contextlib.suppress(Invalid):
                secret_id, digest = secret.id, route_password.salted_hash(secret)
        # Without a usable password, the route is closed to everybody.
        lacks_password = bool(route.password) and not digest
        servers = () if route.redirect or lacks_password else _servers(route, targets)
        answers = self._answers.get(route.service.id, {})
        return RouteEntry(
            host=route.host,
            path=route.path,
            service=route.service.spec.name,
            servers=servers,
            check=route.check,
            page_schemes=tuple(
                scheme
                for scheme in baselines.SCHEMES
                if baselines.page_url(scheme, route.host, route.path, route.check) in answers
            ),
            has_own_certificate=bool(route.cert),
            releases=tuple(_servers(route, release) for release in releases if servers),
            awaits_release=awaits_release and bool(servers),
            page_name=route.page,
            options=RouteOptions(
                redirect=route.redirect,
                strips=route.strips,
                timeout_s=route.timeout_s,
                secret_id=secret_id,
                digest=digest,
                settings=route.settings,
                check_digest=self._check_digest(route),
                cookie_domain=domains.get(route.host, "") if route.settings.sticky else "",
                lacks_password=lacks_password,
            ),
        )

    def _check_digest(self, route: ServiceRoute) -> str:
        if self._cluster is None or not route.settings.refuses_visitors:
            return ""
        token = route_password.check_token(self._cluster, route.service_id)
        return route_password.token_digest(token)

    def _secret(self, route: ServiceRoute, name: str) -> Secret | None:
        names = extensions.candidate_service_names(route.service.spec, name) if name else ()
        return next(filter(None, map(self._secrets.get, names)), None)

    def _certificates(self) -> dict[str, bytes]:
        issued, own = {}, {}
        every = (route for found in self._routes.values() for route in found)
        # Of two secrets for one host, the last name wins, as in `acme/host_certificates.py`.
        for route in sorted(every, key=lambda route: route.cert):
            if route.host in self._issued:
                issued[route.host] = self._issued[route.host]
            secret = self._secret(route, route.cert)
            if secret is not None and secret.spec.data:
                own[route.host] = secret.spec.data
        return issued | own


def _servers(route: ServiceRoute, targets: Iterable[_Target]) -> tuple[str, ...]:
    servers = (
        server_name(address, *_listener(route, listeners))
        for address, listeners in targets
        if address
    )
    return tuple(sorted(servers))


def _listener(route: ServiceRoute, known: Mapping[str, _Listener]) -> _Listener:
    """Return how a task takes the requests of `route`, which its release may not have had."""
    if route.name in known:
        return known[route.name]
    at_port = (listener for listener in known.values() if listener.port == route.port)
    return next(at_port, _Listener(route.port, route.settings.protocol))


def _target(service: Service, task: Task) -> _Target:
    labels = _labels_of_program(service, task)
    listeners = {}
    if not _listens_alike(labels, service.spec.labels):
        with contextlib.suppress(Invalid):
            listed = route_label.parse(_ROUTE, labels.get(_ROUTE, ""))
            options = route_options.parse(_listener_labels(labels), listed)
            listeners = {
                route.name: _Listener(route.port, options.of(route.group).settings.protocol)
                for route in listed
            }
    return _Target(_address(task), listeners)


def _listens_alike(labels: Mapping[str, str], others: Mapping[str, str]) -> bool:
    return labels == others or _listener_labels(labels) == _listener_labels(others)


def _listener_labels(labels: Mapping[str, str]) -> dict[str, str]:
    """Return the labels that say at which ports a program speaks which protocol."""
    wanted = _ROUTE, extension_labels.ROUTE_PROTOCOL
    return {key: text for key, text in labels.items() if route_options.split_key(key)[0] in wanted}


def _address(task: Task) -> str:
    """Return the address at which proxies reach `task`, or ""."""
    for attachment in task.networks_attachments:
        if attachment.network_id == proxy_network.NETWORK_ID and attachment.addresses:
            return attachment.addresses[0].partition("/")[0]
    return ""


def _labels_of_program(service: Service, task: Task) -> Mapping[str, str]:
    """Return the labels with the last ports and protocol that were set for the task's program."""
    labels = task.service_annotations.labels
    if _listens_alike(labels, service.spec.labels) or matches_spec(task, service, service.spec):
        return service.spec.labels
    # A task keeps the labels of its creation, even if they were corrected afterwards.
    specs = (spec for _, spec in revisions.history(service) if matches_spec(task, service, spec))
    return next((spec.labels for spec in specs), labels)
