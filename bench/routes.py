"""Measures routes on three lab machines: `python -m bench.routes [PART]...`.

speed    requests a second of a route, compared with the same HAProxy configured by hand; needs wrk
         With --against 0.6.0, compared with a route of that release instead, in turns.
upload   an upload by HTTP/2 at a round trip of 50 ms, compared with HTTP/1.1, and how long a page
         waits behind a slow upload on the same connection; needs curl
updates  lost requests and WebSockets through updates, a renewal and a change of leader
many     the time until one of 1,000 routes has changed, and the proxy's memory
idle     the memory that the code for routes costs a node without routes
"""

import argparse
import asyncio
import base64
import contextlib
import json
import re
import ssl
import statistics
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from bench.delay_relay import DelayRelay
from common.model.proxy_network import NODE_HAPROXY, PROXY
from lab import release, routes
from lab.api import wait_until
from lab.cluster import Cluster
from lab.routes import Client, service
from tests.support.finders.route_finder.wire import Http2Connection

PREFIX = "shoal-bench-routes"
SYSTEM = [f"{at}:{at}:ro" for at in ("/usr", "/lib", "/lib64")]
BY_HAND = """\
global
  maxconn 4000
defaults
  mode http
  timeout connect 2s
  timeout client 5m
  timeout server 5m
frontend web
  bind :8080
  option forwardfor
  use_backend app if { req.hdr(host) -i speed.test }
backend app
  server one tasks.app:8000
"""
APP = """\
global
  maxconn 4000
  nbthread 1
defaults
  mode http
  timeout client 5m
frontend app
  bind :8000
  http-request return status 200 content-type text/plain string hello
"""


def deploy(cluster: Cluster, stack: str, services: dict[str, Any]) -> None:
    words = "stack", "deploy", "-q", "--resolve-image", "never", "-f", "-", stack
    subprocess.run(
        [sys.executable, "-m", "cli.main", *words],
        input=json.dumps({"services": services}).encode(),
        env=cluster.leader().shell_environment(),
        check=True,
    )


def answers(cluster: Cluster, name: str, *, tls: bool = False) -> None:
    for client in (Client(cluster, machine.ip) for machine in cluster.machines):
        wait_until(lambda c=client: c.get(name, tls=tls).status == 200, name, 120)  # type: ignore[misc]


def _deploy_for_speed(cluster: Cluster) -> None:
    """Both proxies run in containers on m1 with a host port, and reach one task over an overlay."""

    def haproxy(name: str, config: str, **more: Any) -> dict[str, Any]:
        path = cluster.directory / f"{name}.cfg"
        path.write_text(config)
        return {
            "image": routes.IMAGE,
            "entrypoint": ["haproxy", "-f", "/haproxy.cfg"],
            "environment": {"PATH": "/usr/local/sbin:/usr/sbin"},  # as the proxy finds it
            "volumes": [*SYSTEM, f"{path}:/haproxy.cfg:ro"],
            **more,
        }

    here = {"placement": {"constraints": ["node.hostname==m1"]}}
    app = haproxy("app", APP, deploy=here | {"labels": {"shoal.route": "speed.test:8000"}})
    port = {"target": 8080, "published": 8080, "mode": "host"}
    hand = haproxy("hand", BY_HAND, deploy=here, ports=[port], depends_on=["app"])
    deploy(cluster, "speed", {"app": app, "hand": hand})
    answers(cluster, "speed.test")


def speed(cluster: Cluster) -> bool:
    _deploy_for_speed(cluster)
    return _compare(cluster, (cluster, "speed_hand", 8080), "by hand") >= 0.9


def speed_against(cluster: Cluster, version: str, haproxy: Path | None) -> bool:
    """Compare with a second lab, whose daemon is that of a release."""
    other = Cluster(f"{PREFIX}-old")
    other.down()
    try:
        _start(other, 1, haproxy, version)
        for each in (cluster, other):
            _deploy_for_speed(each)
        return _compare(cluster, (other, PROXY, 80), f"of {version}") >= 0.97
    finally:
        other.down()


def _compare(cluster: Cluster, peer: tuple[Cluster, str, int], name: str) -> float:
    """Measure the route and `peer` in turns. Return the lower of the two median ratios."""
    medians = []
    for title, more in (("kept", ()), ("new", ("-H", "Connection: close"))):
        pairs = [(_wrk(cluster, PROXY, 80, *more), _wrk(*peer, *more)) for _ in range(9)]
        rates, by_cpu = (sorted(own[n] / other[n] for own, other in pairs) for n in (0, 1))
        print(
            f"{title} connections: {rates[4]:.2f} of the requests a second {name} (from "
            f"{rates[0]:.2f} to {rates[-1]:.2f}); {by_cpu[4]:.2f} for each second of CPU time"
        )
        medians.append(rates[4])
    return min(medians)


def _wrk(cluster: Cluster, proxy: str, port: int, *more: str) -> tuple[float, float]:
    """Return the requests in a fixed time, and for each nanosecond of the proxy's CPU time."""
    machine = cluster.machines[0]
    [id] = (one["Id"] for one in machine.api.get("/containers/json") if proxy in one["Names"][0])

    once: dict[str, Any] = {"one-shot": True}

    def cpu_ns() -> int:
        sample = machine.api.get(f"/containers/{id}/stats", stream=False, **once)
        return int(sample["cpu_stats"]["cpu_usage"]["total_usage"])

    before, url = cpu_ns(), f"http://{machine.ip}:{port}/"
    done = cluster.switch.run(["wrk", "-t1", "-c32", "-d2s", "-H", "Host: speed.test", *more, url])
    text = done.stdout.decode()
    assert "Non-2xx" not in text, text
    requests = float(re.findall(r"(\d+) requests in", text)[0])
    return requests, requests / (cpu_ns() - before)


def upload(cluster: Cluster) -> bool:
    """Send 30 MB over a line of 200 Mbit/s. The relay sets no limit, so curl does."""
    pem = base64.b64encode(routes.certificate("upload.test")).decode()
    cluster.leader().api.post("/secrets/create", {"Name": "upload", "Data": pem})
    deploy(cluster, "upload", {"web": service("upload.test:8000", cert="upload")})
    answers(cluster, "upload.test", tls=True)
    path = cluster.directory / "upload"
    path.write_bytes(bytes(30_000_000))
    relay = DelayRelay(cluster, (cluster.machines[0].ip, 443))
    relay.round_trip_s = 0.05

    def speed_mb_s(version: str) -> float:
        command = ["curl", "-sfk", f"--http{version}", "--limit-rate", "25000000", "-T", str(path)]
        command += ["-H", "Expect:", "--noproxy", "*", "--connect-to", f"::127.0.0.1:{relay.port}"]
        command += ["-o", "/dev/null", "-w", "%{http_version} %{speed_upload}"]
        used, speed = cluster.switch.run([*command, "https://upload.test/"]).stdout.split()
        assert used.decode() == version
        return float(speed) / 1e6

    old = statistics.median(speed_mb_s("1.1") for _ in range(3))
    new = statistics.median(speed_mb_s("2") for _ in range(3))
    print(f"an upload at 50 ms: {new:.1f} MB/s by HTTP/2, and {old:.1f} MB/s by HTTP/1.1")
    waits_s = asyncio.run(_waits_behind_upload(Client(cluster, cluster.machines[0].ip, 443)))
    print(
        f"a page beside an upload that is read at 200 kB/s: {statistics.median(waits_s):.2f} "
        f"s (at most {max(waits_s):.2f} s)"
    )
    return new >= 1 and statistics.median(waits_s) < 1


async def _waits_behind_upload(client: Client) -> list[float]:
    """Return the seconds that pages take on a connection whose upload has filled all buffers."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    reader, writer = await asyncio.open_connection(
        sock=client.connect(""), ssl=context, server_hostname="upload.test"
    )
    connection = Http2Connection(reader, writer)
    site = {":scheme": "https", ":authority": "upload.test"}
    slow = connection.new_stream()
    slow.send_head(site | {":method": "PUT", ":path": "/slow"})
    waits_s = []
    async with asyncio.TaskGroup() as group:
        helpers = [group.create_task(one) for one in (connection.run(), slow.send(bytes(50 << 20)))]
        for number in range(9):
            await asyncio.sleep(1 + number / 10)  # not in step with the task's reading
            began, page = time.monotonic(), connection.new_stream()
            page.send_head(site | {":method": "GET", ":path": "/"}, has_body=False)
            assert (await page.head())[":status"] == "200"
            waits_s.append(time.monotonic() - began)
        for helper in helpers:
            helper.cancel()
    writer.transport.abort()
    return waits_s


def updates(cluster: Cluster, count: int = 20) -> bool:
    def secret() -> dict[str, str]:
        return {"Name": "tls", "Data": base64.b64encode(routes.certificate("*.up.test")).decode()}

    def web(version: int) -> dict[str, Any]:
        return {"web": service("web.up.test:8000", version=version, replicas=2, cert="tls")}

    cluster.leader().api.post("/secrets/create", secret())
    room = service("chat.up.test:8000", cert="tls")
    room["deploy"]["labels"]["shoal.loss_grace"] = "5m"  # its daemon may be the one that is killed
    deploy(cluster, "chat", {"room": room})
    deploy(cluster, "up", web(0))
    for name in ("chat.up.test", "web.up.test"):
        answers(cluster, name, tls=True)
    with contextlib.ExitStack() as stack:
        clients = [Client(cluster, machine.ip) for machine in cluster.machines]
        sockets = [stack.enter_context(c.websocket("chat.up.test", tls=True)) for c in clients]
        loads = [stack.enter_context(client.load("web.up.test", tls=True)) for client in clients]
        for version in range(1, count + 1):
            deploy(cluster, "up", web(version))
            if version == count // 4:
                cluster.leader().api.post("/secrets/tls/versions", secret())
            if version == count // 2:
                old = cluster.leader()
                old.kill_daemon()
                wait_until(lambda o=old: cluster.leader().name != o.name, "a new leader", 60)  # type: ignore[misc]
                old.start_daemon()
                cluster.wait_ready(len(cluster.machines))
        cut = sum(not routes.echoes(one) for one in sockets)
    lost = [(why, n) for load in loads for why, n in load.items() if not why.isdecimal()]
    print(
        f"{count} updates, a renewal and a change of leader: {sum(n for _, n in lost)} of "
        f"{sum(load.total() for load in loads)} requests and {cut} of 3 WebSockets lost",
        *lost,
    )
    return not (lost or cut)


def many(cluster: Cluster) -> bool:
    names = [",".join(f"s{s}-{n}.many.test:8000" for n in range(100)) for s in range(10)]
    deploy(cluster, "many", {f"s{number}": service(text) for number, text in enumerate(names)})
    answers(cluster, "s9-99.many.test")
    api, times = cluster.leader().api, []
    with contextlib.ExitStack() as stack:
        kept = [stack.enter_context(Client(cluster, m.ip).connect("")) for m in cluster.machines]
        for number in range(21):
            found, new = api.get("/services/many_s0"), f"new{number}.many.test"
            found["Spec"]["Labels"]["shoal.route"] = names[0].replace("s0-0.many.test", new)
            began = time.monotonic()
            api.post("/services/many_s0/update", found["Spec"], version=found["Version"]["Index"])
            for connection in kept:
                while routes.ask(connection, new).status != 200:
                    assert time.monotonic() - began < 60
                    time.sleep(0.002)
            times.append(1000 * (time.monotonic() - began))
    [proxy] = (one for one in api.get("/containers/json") if one["Image"] == NODE_HAPROXY)
    used = api.get(f"/containers/{proxy['Id']}/stats", stream=False)["memory_stats"]["usage"]
    print(
        f"one of 1,000 routes changes on all nodes in {statistics.median(times):.0f} ms (at most "
        f"{max(times):.0f} ms); {PROXY} uses {used >> 20} MiB"
    )
    return statistics.median(times) < 60


def idle(_: Cluster) -> bool:
    """Run the modules that a worker loads for routes a second time, and count what they keep."""
    script = """
import importlib, sys, tracemalloc, node.daemon, node.agent_factory
own = [n for n in sys.modules if n.startswith("worker.proxy") or n in sys.argv]
for name in own: del sys.modules[name]
tracemalloc.start()
for name in own: importlib.import_module(name)
print(tracemalloc.get_traced_memory()[0])
"""
    names = (
        "host.haproxy",
        "crypto.server_certificate",
        "model.routes",
        "model.certificates",
        "protocol.route_table",
    )
    more = ["node.metrics.proxy_metrics", *(f"common.{name}" for name in names)]
    size = int(subprocess.check_output([sys.executable, "-c", script, *more]))
    print(f"a worker without routes holds {size >> 10} KiB for them")
    return size < 1 << 20


def _start(cluster: Cluster, count: int, haproxy: Path | None, version: str | None = None) -> None:
    cluster.prepare(count)
    for machine in cluster.machines:
        machine.boot()
        if haproxy:
            routes.use_haproxy(machine, haproxy.absolute())
        if version:
            machine.start_daemon(code=release.extract(version, cluster.directory / "release"))
    cluster.up(count)
    routes.load_image(cluster)


def main() -> int:
    parts = {"speed": speed, "upload": upload, "updates": updates, "many": many, "idle": idle}
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("parts", nargs="*", help="default: all")
    parser.add_argument("--against", choices=release.COMMITS, help="the peer of `speed`")
    parser.add_argument("--haproxy", type=Path, help="such as .venv/haproxy-3.0/haproxy")
    args = parser.parse_args()
    if args.against:
        parts["speed"] = lambda cluster: speed_against(cluster, args.against, args.haproxy)
    names = args.parts or list(parts)
    if unknown := set(names) - set(parts):
        parser.error(f"{min(unknown)} is not one of {', '.join(parts)}")
    cluster = Cluster(PREFIX)
    cluster.down()
    try:
        _start(cluster, 1 if args.against and names == ["speed"] else 3, args.haproxy)
        results = [parts[name](cluster) for name in names]
        for machine in cluster.machines:
            for line in machine.log.read_text().splitlines():
                if "level=warning" in line or "level=error" in line:
                    print(f"{machine.name}: {line[:300]}")
        return 0 if all(results) else 1
    finally:
        cluster.down()


if __name__ == "__main__":
    sys.exit(main())
