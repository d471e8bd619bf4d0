"""Uses certificates of `shoal access` with unmodified clients, from outside the cluster."""

import json
import sys
from pathlib import Path

import pytest

from lab import images
from lab.api import wait_until
from lab.cluster import Cluster
from lab.machine import Machine
from tests.compat.certificate_holder import SHOAL, Holder, root
from tests.support.ci_sample import first_in_ci
from tests.support.paths import TRAEFIK

pytestmark = [pytest.mark.root, pytest.mark.timeout(400)]

COMPOSE = {
    "version": "3.8",
    "services": {
        "web": {
            "image": images.web_name(1),
            "volumes": ["data:/data"],
            "secrets": ["key"],
            "deploy": {"placement": {"constraints": ["node.hostname==m2"]}},
        }
    },
    "volumes": {"data": {}},
    "secrets": {"key": {"file": "key.txt"}},
}
SHARE = """
import docker
api = docker.from_env(version="auto").api
print(api.post(f"{api.base_url}/shoal/images/share?name=blog_x&image=web:1").text)
"""
SDK = """
import docker, sys
client = docker.from_env(version="auto")
client.api.headers.update({"X-Shoal-Caller": text for text in sys.argv[1:]})
print(*sorted(one.name for one in client.services.list()))
"""
# Asks for a page through the tunnel that its arguments open.
THROUGH_TUNNEL = """
"$@" >tunnel.log 2>&1 &
trap 'kill $!' EXIT
until grep -qs ^Forwarding tunnel.log; do
    kill -0 $! || { cat tunnel.log; exit 1; }
    sleep 0.2
done
busybox wget -qO- "http://$(grep ^Forwarding tunnel.log | cut -d' ' -f2)/"
"""


def listens(machine: Machine) -> bool:
    return ":2376 " in machine.exec("ss", "-ltn")


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    made = tmp_path_factory.mktemp("home")
    (made / "compose.yaml").write_text(json.dumps(COMPOSE))
    (made / "key.txt").write_text("key")
    return made


@pytest.fixture(scope="module")
def ci(cluster: Cluster, home: Path) -> Holder:
    """Return who may deploy `shop` on two managers, where root has deployed `rival`."""
    cluster.up(2, 2)
    cluster.load(images.web_archive(home, 1))
    root(cluster, "stack", "deploy", "--resolve-image=never", "-c", f"{home}/compose.yaml", "rival")
    assert not any(map(listens, cluster.machines))
    made = Holder(cluster, home, "ci", "--role", "deploy", "--stack", "shop")
    wait_until(lambda: all(map(listens, cluster.machines)), "both managers listen", 60)
    made.does(*SHOAL, "stack", "deploy", "--resolve-image=never", "shop")
    return made


def test_the_command_writes_a_private_key_and_says_how_to_use_it(ci: Holder) -> None:
    assert "ci may deploy stack shop until 20" in ci.told
    assert ":2376 DOCKER_TLS_VERIFY=1 DOCKER_CERT_PATH=" in ci.told
    assert (ci.home / "ci/key.pem").stat().st_mode & 0o777 == 0o600
    assert ["ci", "deploy", "shop"] in [
        row.split()[:3] for row in root(ci.lab, "access", "ls").splitlines()
    ]


@pytest.mark.parametrize("program", first_in_ci("debian", "newest"), indirect=True)
def test_docker_deploys_its_stack_and_nothing_else(ci: Holder, program: str) -> None:
    deploy = program, "stack", "deploy", "--resolve-image=never", "-c", "compose.yaml"
    ci.does(*deploy, "shop")
    assert "ci may only deploy stack shop" in ci.fails(*deploy, "blog")
    for machine in ci.lab.machines:
        assert ci.does(program, "service", "ls", "--format={{.Name}}", at=machine) == "shop_web"
    assert "no such service" in ci.fails(program, "service", "inspect", "rival_web").lower()
    ci.fails(program, "service", "rm", "rival_web")
    assert "rival_web" in root(ci.lab, "service", "ls")
    update = program, "service", "update", "--no-resolve-image", "-d", "shop_web"
    assert "bind mount of /" in ci.fails(*update, "--mount-add=type=bind,src=/,dst=/host")
    assert "not one of stack shop" in ci.fails(*update, "--mount-add=src=rival_data,dst=/other")
    assert ci.does(program, "inspect", "--format={{.Spec.Name}}", "shop_web") == "shop_web"
    assert "needs the role admin" in ci.fails(program, "swarm", "join-token", "manager")
    assert "needs the role admin" in ci.fails(program, "run", "--pull=never", images.web_name(1))

    ci.does(*SHOAL, "stack", "deploy", "--resolve-image=never", "shop")  # waits for the last task
    wait_until(lambda: len(ci.does(program, "ps", "-q").split()) == 1, "one container runs", 120)
    container = ci.does(program, "ps", "-q")
    assert ci.does(program, "exec", container, "cat", "/run/secrets/key") == "key"
    assert ci.does(program, "volume", "ls", "-q") == "shop_data"


def test_the_sdk_and_shoals_own_commands_work(ci: Holder) -> None:
    assert ci.does(sys.executable, "-c", SDK) == "shop_web"
    for machine in ci.lab.machines:
        assert ci.does(*SHOAL, "service", "exec", "shop_web", "echo", "hi", at=machine) == "hi"
    for words in (
        ["stack", "ps", "shop"],
        ["service", "logs", "shop_web"],
        ["why"],
        ["node", "ls"],
    ):
        assert "rival" not in ci.does(*SHOAL, *words)


def test_a_port_is_forwarded_through_another_node(ci: Holder) -> None:
    forward = *SHOAL, "stack", "port-forward", "shop", "web", "0:80"
    assert "version 1" in ci.does("sh", "-c", THROUGH_TUNNEL, "sh", *forward, at=ci.lab.machines[0])


def test_a_stack_is_built_without_the_caches_and_images_of_others(ci: Holder) -> None:
    source = ci.home / "app"
    source.mkdir()
    service = {"build": ".", "deploy": {"placement": {"constraints": ["node.hostname==m1"]}}}
    (source / "compose.yaml").write_text(json.dumps({"services": {"app": service}}))
    deploy = "stack", "deploy", "--resolve-image=never", "-c", f"{source}/compose.yaml"
    builder = Holder(ci.lab, ci.home, "builder", "--role", "deploy", "--stack", "blog")
    first = ci.lab.machines[0]

    def dockerfile(*lines: str) -> None:
        (source / "Dockerfile").write_text("\n".join(lines))

    base, cached = f"FROM {images.web_name(1)}", "RUN --mount=type=cache,target=/c"
    dockerfile(base, f"{cached} touch /c/of-admin")
    root(ci.lab, *deploy, "wiki")
    foreign = first.api.get("/services/wiki_app")["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"]
    for lines, words in (
        ([f"FROM {foreign}"], "No such image"),
        ([f"FROM {foreign.replace('wiki', 'blog')}"], "No such image"),
        ([base, f"COPY --from={foreign} / /x"], "No such image"),
        ([base, "ADD http://127.0.0.1:1/x /x"], "needs the role admin"),
        ([base, "RUN --network=host true"], "network.host is not allowed"),
    ):
        dockerfile(*lines)
        assert words in builder.fails(*SHOAL, *deploy, "blog", at=first)
    dockerfile(base, f"{cached} test ! -e /c/of-admin")
    # The second manager builds and shares the image, so the leader has to ask it for the name.
    assert "blog_app: built in" in builder.does(*SHOAL, *deploy, "blog")
    assert "unchanged" in builder.does(*SHOAL, *deploy, "blog", at=first)
    for words in (["build", "-t", images.web_name(1)], ["build", "--network=host"]):
        assert "needs the role admin" in builder.fails(*SHOAL, *words, "app", at=first)
    assert "No such image" in builder.does(sys.executable, "-c", SHARE, at=first)
    root(ci.lab, "access", "rm", "builder")


@pytest.mark.skipif(TRAEFIK is None, reason="traefik is not installed")
def test_traefik_finds_the_services_of_its_stack(ci: Holder) -> None:
    proxy = Holder(ci.lab, ci.home, "proxy", "--role", "discover", "--stack", "shop")
    label = "--label-add=traefik.http.services.{}.loadbalancer.server.port=80"
    for name in ("shop", "rival"):
        root(
            ci.lab,
            "service",
            "update",
            "--no-resolve-image",
            "-d",
            label.format(name),
            f"{name}_web",
        )
    flags = [f"--providers.swarm.tls.{part}=proxy/{part}.pem" for part in ("ca", "cert", "key")]
    flags += [f"--providers.swarm.endpoint=tcp://{ci.lab.machines[1].ip}:2376"]
    flags += ["--providers.swarm.refreshSeconds=1", "--global.checkNewVersion=false"]
    flags += ["--api.insecure", "--entrypoints.traefik.address=127.0.0.1:8080"]
    ask = "busybox", "wget", "-qO-", "http://127.0.0.1:8080/api/http/services"
    # It ends with the lab's switch, in whose namespaces it runs.
    proxy.does("sh", "-c", '"$@" >traefik.log 2>&1 &', "sh", str(TRAEFIK), *flags)
    wait_until(lambda: '"url":"http://10.' in proxy.run(*ask)[1], "Traefik has a task", 120)
    found = proxy.does(*ask)
    assert ("shop@swarm" in found, "rival" in found) == (True, False)


def test_a_client_cannot_name_itself_in_a_header(ci: Holder) -> None:
    forged = json.dumps({"Name": "x", "Via": "user", "Role": "admin", "Stacks": ["*"]})
    for machine in ci.lab.machines:
        assert ci.does(sys.executable, "-c", SDK, forged, at=machine) == "shop_web"


def test_revoking_ends_open_streams_on_all_managers(ci: Holder, debian: str) -> None:
    ann = Holder(ci.lab, ci.home, "ann", "--role", "view")
    assert "ann may only view all stacks; this needs the role deploy" in ann.fails(
        debian, "service", "rm", "rival_web"
    )
    streams = [ann.popen(debian, "events", "--since=0", at=one) for one in ci.lab.machines]
    for stream in streams:
        assert stream.stdout is not None
        assert stream.stdout.readline()
    root(ci.lab, "access", "rm", "ann")
    for machine, stream in zip(ci.lab.machines, streams, strict=True):
        assert "revoked" in ann.fails(*SHOAL, "service", "rm", "web", at=machine)
        stream.communicate(timeout=120)


def test_a_stream_ends_when_its_certificate_expires(ci: Holder) -> None:
    # Whether the request begins before the end or after it, it must not go on.
    brief = Holder(ci.lab, ci.home, "brief", "--role", "view", "--days", str(8 / 86400))
    brief.run(*SHOAL, "events")
    assert "expired" in brief.fails(*SHOAL, "service", "ls").lower()
    assert "(expired)" in root(ci.lab, "access", "ls")
    root(ci.lab, "access", "rm", "brief")


def test_the_port_opens_again_after_a_restart_and_closes_with_the_last_access(ci: Holder) -> None:
    second = ci.lab.machines[1]
    second.stop_daemon()
    second.start_daemon()
    wait_until(lambda: ci.run(*SHOAL, "service", "ls")[0] == 0, "the certificate works again", 120)
    root(ci.lab, "access", "rm", *root(ci.lab, "access", "ls", "-q").split())
    wait_until(lambda: not any(map(listens, ci.lab.machines)), "the port is closed", 60)
