"""Makes the image, and the compose files of a case's two releases."""

import hashlib
import json
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from lab import images, stand_ins
from lab.cluster import Cluster
from lab.namespaces import LabError
from tests.support.finders.release_finder import job_queue
from tests.support.finders.release_finder.case import (
    AT_ONCE,
    CADDY,
    CHANGES,
    FRONTS,
    PHP,
    PUBLISHED,
    ROUTED,
    TRIGGER,
    WORKER,
    Case,
)

LOGIN = "ann:a-long-password"  # the commands have it in the variable LOGIN
_IMAGE = "release-finder:1"
_PORT = 8000
_NETWORK = "sites"  # one for all stacks: nodes make and remove networks one at a time
_NGINX_SITE = (
    "upstream app { server %s; %s } server { listen 8000; access_log off; location / { %s } }"
)
_TO_HTTP = "proxy_pass http://app;"
_TO_PHP = (
    "fastcgi_pass app; fastcgi_param SCRIPT_FILENAME /www/page.php; "
    "fastcgi_param REQUEST_URI $$request_uri; fastcgi_param REQUEST_METHOD $$request_method;"
)
_KEEP = 'proxy_http_version 1.1; proxy_set_header Connection ""; fastcgi_keep_conn on;'
_CADDY_IMAGE = "release-finder-caddy:1"
_PHP_IMAGE = "release-finder-php:1"
_PHP_SETTINGS = b"""[global]
error_log = /proc/self/fd/2
[www]
user = root
listen = 0.0.0.0:${ADDRESS}
clear_env = no
pm = ondemand
pm.max_children = 50
"""
_NGINX_START = "echo '%s' >/etc/nginx/conf.d/site.conf; exec nginx -g 'daemon off; %s'"
_BEHAVIOURS = {
    "same-403": "403",
    "same-404": "404",
    "wanted-404": "404",
    "insist-on-404": "404",
    "still-500": "500",
}


def prepare_lab(cluster: Cluster, kinds: Collection[str]) -> None:
    """Create the network, and load the images that the stacks need."""
    cluster.machines[0].api.post("/networks/create", {"Name": _NETWORK, "Driver": "overlay"})
    programs = {
        "bin/app": "app.sh",
        "www/cgi-bin/index.cgi": "page.sh",
        "www/page.php": "page.php",
        "bin/connection": "connection.sh",
    }
    files = {
        path: images.File(Path(__file__).with_name(source).read_bytes(), 0o755)
        for path, source in programs.items()
    }
    layers = [images.base_layer(), images.layer(files, ("www/assets",))]
    app = images.archive(cluster.directory / "app.tar", _IMAGE, layers, {"Cmd": ["/bin/app"]})
    cluster.load(app, stand_ins.cached(stand_ins.nginx(), stand_ins.cache_directory()))
    if PHP in kinds:
        cluster.load(stand_ins.cached(_php_recipe(files), stand_ins.cache_directory()))
    if CADDY in kinds:
        cluster.load(stand_ins.cached(_caddy_recipe(), stand_ins.cache_directory()))


def _caddy_recipe() -> stand_ins.Recipe:
    program = Path("/usr/bin/caddy")
    if not program.exists():
        raise LabError("these cases need Caddy: apt-get install caddy")
    return stand_ins.Recipe(name=_CADDY_IMAGE, programs=[program], written={}, config={})


def _php_recipe(files: dict[str, images.File]) -> stand_ins.Recipe:
    program = max(Path("/usr/sbin").glob("php-fpm*"), default=None)
    if program is None:
        raise LabError("these cases need PHP-FPM: apt-get install php-fpm")
    own_files = {
        "bin/php-fpm": images.File(link=str(program)),
        "etc/php-fpm.conf": images.File(_PHP_SETTINGS),
    }
    return stand_ins.Recipe(
        name=_PHP_IMAGE,
        programs=[program],
        data=[Path("/usr/share/zoneinfo/UTC")],
        written=files | own_files,
        directories=("www/assets",),
        config={"Cmd": ["/bin/app"]},
    )


@dataclass(frozen=True)
class Stack:
    """The stack of a case. Its `number` is unique in the lab."""

    case: Case
    number: int
    queue_address: str

    @property
    def name(self) -> str:
        return f"s{self.number}"

    @property
    def host(self) -> str:
        return f"{self.name}.test"

    @property
    def public_port(self) -> int:
        return 10_000 + self.number if self.case.kind == PUBLISHED else 80

    def compose_file(self, release: int) -> str:
        """Return the compose file of release 1 or 2."""
        case = self.case
        app = self._app(release)
        file: dict[str, Any] = {"services": {"app": app}}
        file["networks"] = {"default": {"external": True, "name": _NETWORK}}
        if case.volume:
            app["volumes"] = ["uploads:/uploads"]
            file["volumes"] = {"uploads": {}}
        if case.kind == ROUTED:
            app["deploy"]["labels"] = self._route_labels(release)
        if case.kind == PUBLISHED:
            app["ports"] = [f"{self.public_port}:{_PORT}"]
        if case.start_first:
            app["deploy"]["update_config"] = {"order": "start-first"}
        if case.kind in FRONTS:
            file["services"]["web"] = self._front(release)
        if case.change == "password" and release == 2:
            file["secrets"] = {"login": {"environment": "LOGIN"}}
        return json.dumps(file)

    def _front(self, release: int) -> dict[str, Any]:
        case = self.case
        port = _PORT + 2 if case.change == "new-port" and release == 2 else _PORT
        app = f"{self.name}_app:{port}"
        front: dict[str, Any] = {
            "depends_on": {"app": {"condition": "service_started", "restart": case.restart}},
            "environment": {"STYLES": str(release if case.new_front else 1)},
            "deploy": {"labels": self._route_labels(release)},
        }
        if case.kind == CADDY:
            command = ["caddy", "reverse-proxy", "--from", f"http://:{_PORT}", "--to", app]
            return front | {"image": _CADDY_IMAGE, "command": command}
        location = _TO_PHP if case.kind == PHP else _TO_HTTP
        if case.keepalive:  # each worker keeps connections of its own
            site = _NGINX_SITE % (app, "keepalive 8;", location + _KEEP)
            start = _NGINX_START % (site, "worker_processes 2;")
        else:
            start = _NGINX_START % (_NGINX_SITE % (app, "", location), "")
        return front | {"image": stand_ins.nginx().name, "command": ["sh", "-c", start]}

    def _app(self, release: int) -> dict[str, Any]:
        if self.case.change == "wrong-route":
            release = 1
        app: dict[str, Any] = {
            "image": _PHP_IMAGE if self.case.kind == PHP else _IMAGE,
            "restart": "unless-stopped",
            "environment": self._environment(release),
            "deploy": {"replicas": 1 + self.case.replicas},
        }
        # Nothing else can tell a worker that hangs from one that waits for a job.
        if self.case.kind == WORKER and self.case.change == "hang":
            test = ["CMD", "test", "-e", "/tmp/working"]
            app["healthcheck"] = {"test": test, "interval": "3s"}
        return app

    def _environment(self, release: int) -> dict[str, str]:
        case = self.case
        if release == 2:
            behaviour = _BEHAVIOURS.get(case.change, case.change)
            delay = case.delay
            works_first = case.works_first
        else:
            behaviour = CHANGES[case.change].before
            delay = TRIGGER if case.was_broken else AT_ONCE
            works_first = case.was_broken
        digest = hashlib.sha256(f"{self.name} {release}".encode()).hexdigest()
        return {
            "STACK": self.name,
            "KIND": case.kind,
            "RELEASE": str(release),
            "BEHAVIOUR": behaviour,
            "DELAY": delay,
            "WORKS_FIRST": "yes" if works_first else "",
            "KEEPS_CONNECTIONS": "yes" if case.reuses_connections else "",
            "DATABASE": case.change if case.change.startswith("database-") else "",
            "QUEUE": self.queue_address,
            "QUEUE_PORT": str(job_queue.PORT),
            "STYLESHEET": f"/assets/application-{digest}.css",  # as Rails names it
            "SCRIPT": f"/assets/index-Bx{release}{digest[:4]}Q.js",  # as Vite does
        }

    def _route_labels(self, release: int) -> dict[str, str]:
        labels = {"shoal.route": f"{self.host}:{_PORT}"}
        changed_labels = {
            "wrong-route": {"shoal.route": f"{self.host}:{_PORT + 1}"},
            "password": {"shoal.route.password": "login"},
            "other-path": {"shoal.route.check": self.case.path},
        }
        if release == 2:
            labels |= changed_labels.get(self.case.change, {})
        return labels
