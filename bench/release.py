"""Times the deployment of one changed source line: `python -m bench.release [--large | --growth]`.

Needs root, busybox-static, haproxy, sshd, dockerd 25 or later, and
tests/support/install/newest_docker.sh.

    Shoal    `shoal stack deploy` through ssh:// to one of three managers; two replicas and a route
    Compose  `docker compose up -d --build --wait` through ssh:// to one machine; one container

Both build the same Dockerfile, have the same health check, and take turns. All times count from the
start of the command. A client sends 50 requests a second, each on a new connection.

`--growth` needs no Docker. It compares Shoal with itself: among 200 files, and among 20,000.
"""

import argparse
import contextlib
import itertools
import json
import operator
import os
import random
import re
import shlex
import shutil
import statistics
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

from bench.delay_relay import DelayRelay
from bench.docker_swarm import DockerCluster
from bench.release_steps import TRACED, steps
from cli.commands.images.digest_cache import SETTLED_S
from lab import images
from lab.api import wait_until
from lab.cluster import Cluster
from lab.routes import Client
from tests.support.lab.docker_cli import NEWEST, NEWEST_PLUGINS
from tests.support.lab.laptop_shell import LaptopShell

HOST = "app.test"
FEW, MANY = 200, 20_000  # files
REQUEST_S = 0.02
OLDEST_BUILDX = (0, 17)  # Compose refuses older ones
DOCKERFILE = """FROM web:1
COPY requirements.txt /
RUN busybox dd if=/dev/urandom of=/installed bs=1000000 count={megabytes}
COPY src /www/
"""
HEALTHCHECK = {
    "test": ["CMD", images.HEALTH_COMMAND],
    "interval": "10s",
    "start_period": "20s",
    "start_interval": "250ms",
}
FIRST, ONLY, ENDED = "the new code answers", "only the new code answers", "the command has ended"


class Request(NamedTuple):
    sent: float
    answered: float
    text: str | None  # None if it has failed


class Round(NamedTuple):
    """One deployment. `moments` are the seconds after which each thing had happened."""

    began: float
    moments: dict[str, float]
    failed: int
    requests: int
    logins: int
    sent: int  # bytes


class Site:
    """A project on a laptop, and the command that deploys it to the daemon at $HOST."""

    def __init__(self, shell: LaptopShell, keys: dict[str, Any], command: str, large: bool) -> None:
        cluster, self.shell, self._command = shell.cluster, shell, command
        self.relay = DelayRelay(cluster, (cluster.machines[0].ip, 22))
        shell.environment["HOST"] = f"ssh://root@127.0.0.1:{self.relay.port}"
        self._client = Client(cluster, cluster.machines[0].ip)
        self._directory = shell.home / "project"
        service = {"build": ".", "healthcheck": HEALTHCHECK, **keys}
        self.write_sources(MANY if large else FEW)
        files = {"Dockerfile": DOCKERFILE.format(megabytes=450 if large else 1)}
        files |= {"requirements.txt": "none\n", ".dockerignore": ".git\n.env\n**/*.pyc\n"}
        files["compose.yaml"] = json.dumps({"name": "app", "services": {"web": service}})
        for name, text in files.items():
            (self._directory / name).write_text(text)
        cluster.load(images.web_archive(cluster.directory, 1, healthcheck=False))

    def write_sources(self, count: int) -> None:
        rng = random.Random(1)
        for number in range(count):
            path = self._directory / f"src/package{number // 20}/module{number}.py"
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(rng.randbytes(rng.randrange(2500)).hex("\n", 30))

    def listing_s(self) -> float:
        """Return the CPU time of the plainest loop that asks for the times of each source."""
        began = time.thread_time()
        for _, _, names, directory in os.fwalk(self._directory / "src"):
            for name in names:
                os.lstat(name, dir_fd=directory)
        return time.thread_time() - began

    def deploy(self, code: str) -> Round:
        """Change the line to `code`, and deploy under requests."""
        (self._directory / "src/line").write_text(code)
        moments, said = dict[str, float](), ""
        self.relay.connections = self.relay.sent = 0
        self.shell.run("rm -f requests; sync -f .")  # the other tool's files are on the same disk
        with self._requests() as answers:
            began = time.time()
            with self.shell.start(self._command) as command:
                assert command.stdout is not None
                for line in command.stdout:
                    said += line
                    # The builder's own line comes before the managers have the image.
                    if "built" in line.lower() and not line.startswith("Successfully built"):
                        moments.setdefault("the image is built", time.time() - began)
                    if " is live" in line:
                        moments["the command says it is live"] = time.time() - began
            moments[ENDED] = time.time() - began
            if command.returncode:
                sys.exit(f"the deployment failed:\n{said}")
            wait_until(lambda: [one.text for one in answers[-50:]] == [code] * 50, ONLY, 60)
        last_other = max((one.sent for one in answers if one.text != code), default=began)
        moments[FIRST] = min(one.answered for one in answers if one.text == code) - began
        moments[ONLY] = min(one.answered for one in answers if one.sent > last_other) - began
        failed = sum(one.text is None for one in answers)
        # A run with --large takes many minutes, and would otherwise seem to hang.
        lab = self.shell.cluster.directory.name
        print(f"{lab}: {code!r} took {moments[ENDED]:.1f} s", file=sys.stderr)
        return Round(began, moments, failed, len(answers), self.relay.connections, self.relay.sent)

    def login_round_trips(self) -> float:
        """Return how many round trips ssh needs until a command's first output."""
        times = []
        for delay_s in (0.0, 0.4):
            self.relay.round_trip_s, began = delay_s, time.time()
            with self.shell.start("ssh $HOST echo") as command:
                assert command.stdout is not None
                command.stdout.readline()
                times.append(time.time() - began)
        return (times[1] - times[0]) / self.relay.round_trip_s

    @contextlib.contextmanager
    def _requests(self) -> Iterator[list[Request]]:
        """Yield a growing list of requests. One that hangs does not delay the next."""
        answers: list[Request] = []
        done = threading.Event()

        def ask() -> None:
            sent, answer = time.time(), self._client.get(f"{HOST}/line")
            answers.append(
                Request(sent, time.time(), answer.text if answer.status == 200 else None)
            )

        def keep_asking() -> None:
            with ThreadPoolExecutor(200) as pool:
                while not done.wait(REQUEST_S):
                    pool.submit(ask)

        thread = threading.Thread(target=keep_asking)
        thread.start()
        try:
            yield answers
        finally:
            done.set()
            thread.join()


def shoal_site(cluster: Cluster, large: bool) -> Site:
    keys = {"deploy": {"replicas": 2, "labels": {"shoal.route": f"{HOST}:80"}}}
    program = shlex.join([sys.executable, "-uc", TRACED])
    command = f"{program} -H $HOST stack deploy --resolve-image=never -f project/compose.yaml"
    command += " --verbose"  # a pipe is not told otherwise when the release is live
    shell = LaptopShell(cluster)
    shell.environment["PYTHONPATH"] = str(Path(__file__).parents[1])
    return Site(shell, keys, command, large)


def compose_site(cluster: DockerCluster, large: bool, buildx: Path | None) -> Site:
    shell = LaptopShell(cluster, 1, joined=False)
    machine, plugins = cluster.machines[0], shell.home / ".docker/cli-plugins"
    machine.exec("mkdir", "-p", "/run/containerd", "/run/docker")
    cluster.boot(1)
    remote = machine.directory / "bin/docker"
    remote.write_text(f'#!/bin/sh\nDOCKER_HOST={machine.host} exec {NEWEST} "$@"\n')
    remote.chmod(0o755)
    plugins.mkdir(parents=True)
    (plugins / "docker-compose").symlink_to(NEWEST_PLUGINS / "docker-compose")
    if buildx:
        (plugins / "docker-buildx").symlink_to(buildx.resolve())
    shell.environment["DOCKER_BUILDKIT"] = "1" if buildx else "0"
    command = f"DOCKER_HOST=$HOST {NEWEST} compose -f project/compose.yaml up -d --build --wait"
    return Site(shell, {"ports": ["80:80"]}, command, large)


def disk_use(*paths: Path) -> int:
    """Return the bytes that these files and directories take of the disk."""
    return int(subprocess.check_output(["du", "-scB1", *paths]).split()[-2])


def image_disk_use(cluster: Cluster) -> list[int]:
    return [disk_use(machine.state_dir / "images") for machine in cluster.machines]


def layer_disk_use(cluster: Cluster) -> int:
    """Return what the last `COPY` of the deployed image takes of a disk, packed and unpacked."""
    machine = cluster.machines[0]
    image = machine.api.get("/services/app_web")["Spec"]["TaskTemplate"]["ContainerSpec"]["Image"]
    history = machine.api.get(f"/images/{image}/history")
    parts = sum(line["CreatedBy"].startswith("COPY src") for line in history)
    layers = machine.api.get(f"/images/{image}/json")["RootFS"]["Layers"][-parts:]
    stores = [machine.state_dir / "images" / name for name in ("blobs/sha256", "layers")]
    return disk_use(*(store / id.removeprefix("sha256:") for store in stores for id in layers))


def report_disk(uses: list[list[int]], layer: int) -> None:
    """`uses` has the disk use of each node, before the first release and after each."""
    added = [max(map(operator.sub, after, before)) for before, after in itertools.pairwise(uses)]
    usual = statistics.median(added)
    print(
        f"a release adds up to {usual / 1e6:.1f} MB to a node's disk, {usual / layer:.2f} of the "
        f"layer's {layer / 1e6:.1f} MB (median; the worst release: {max(added) / 1e6:.1f} MB)"
    )


def round_trips(site: Site) -> list[str]:
    """Return the requests that waited for each other until the last deployment began."""
    found, answered = [], 0.0
    for line in (site.shell.home / "requests").read_text().splitlines():
        began, ended, method, url = line.split()
        if float(began) >= answered:
            found.append(f"{method} {url.partition('?')[0]}")
            answered = float(ended)
        if method == "POST" and url.endswith("/deployments"):
            break
    return found


def build_began(site: Site) -> float:
    """Return when the last deployment had scanned its files, and asked for the build."""
    requests = map(str.split, (site.shell.home / "requests").read_text().splitlines())
    return min(float(at) for at, _, _, url in requests if url.partition("?")[0].endswith("/build"))


def check_programs(*more: str) -> None:
    """Exit with a message if something is missing that Shoal's side needs, or one of `more`."""
    if os.geteuid():
        sys.exit("run this benchmark as root")
    for program in ("busybox", "haproxy", "sshd", *more):
        if not shutil.which(program):
            sys.exit(f"{program} is missing: install it; docs/development/testing.md says how")


def check_tools(buildx: Path | None) -> None:
    """Exit with a message if something is missing."""
    check_programs("dockerd", *([str(buildx)] if buildx else []))
    if not NEWEST.exists():
        sys.exit("docker and Compose are missing: run tests/support/install/newest_docker.sh")
    version = subprocess.check_output(["dockerd", "--version"], text=True).strip()
    if int(re.findall(r"\d+", version)[0]) < 25:
        sys.exit(f"{version} is too old: put dockerd 25 or later on PATH, as for `make compare`")
    if buildx:
        check_buildx(buildx)


def check_buildx(plugin: Path) -> None:
    """Exit with a message if Compose would refuse the plugin."""
    said = subprocess.run([plugin, "version"], capture_output=True, text=True, check=False).stdout
    version = re.search(r" v?(\d+)\.(\d+)\.", said)
    if version is None or tuple(map(int, version.groups())) < OLDEST_BUILDX:
        sys.exit(
            f"--buildx {plugin} gives its version as {said.strip()!r}, and Compose needs buildx "
            f"{'.'.join(map(str, OLDEST_BUILDX))} or later: unpack docker-buildx of Debian "
            "unstable with `dpkg -x`"
        )


def report(shoal: list[Round], compose: list[Round]) -> None:
    own, peer = (
        {
            name: statistics.median(one.moments[name] for one in rounds if name in one.moments)
            for name in rounds[0].moments
        }
        for rounds in (shoal, compose)
    )
    print(f"{f'median of {len(shoal)}, seconds until':<30}{'Shoal':>8}{'Compose':>9}{'ratio':>7}")
    for name in sorted(own, key=own.__getitem__):
        beside = f"{peer[name]:9.2f}{own[name] / peer[name]:7.2f}" if name in peer else ""
        print(f"{name:<30}{own[name]:8.2f}{beside}")
    for name, rounds in (("Shoal", shoal), ("Compose", compose)):
        failed, requests = sum(one.failed for one in rounds), sum(one.requests for one in rounds)
        each = f"{rounds[-1].logins} ssh logins, {rounds[-1].sent / 1000:,.0f} kB sent"
        print(f"{name}: {failed} of {requests} requests failed; the last deployment: {each}")


def measure_growth(times: int) -> bool:
    """Print how much longer a release takes among many files. Return whether a request failed."""
    check_programs()
    seconds, command_s, listing_s, has_failed = {}, {}, {}, False
    cluster = Cluster("bench-release")
    cluster.down()
    try:
        site = shoal_site(cluster, large=False)
        for count in (FEW, MANY):
            site.write_sources(count)
            time.sleep(SETTLED_S)  # as in a real project, most files are not brand new
            site.deploy(f"first of {count}")
            rounds, until_build = [], []
            for number in range(times):
                rounds.append(site.deploy(f"change {count} {number}"))
                until_build.append(build_began(site) - rounds[-1].began)
            command_s[count] = statistics.median(until_build)
            seconds[count] = statistics.median(one.moments[FIRST] for one in rounds)
            listing_s[count] = min(site.listing_s() for _ in range(3))
            has_failed |= any(one.failed for one in rounds)
    finally:
        cluster.down()
    print(f"median of {times}, seconds until {FIRST}")
    for count, taken in seconds.items():
        parts = f"until the build {command_s[count]:.2f}, only to list them {listing_s[count]:.2f}"
        print(f"{count:>7,} files {taken:6.2f}   {parts}")
    least_command_s = command_s[FEW] + listing_s[MANY] - listing_s[FEW]
    print(f"ratio {seconds[MANY] / seconds[FEW]:.2f}")
    for count, condition in (
        (MANY, "if each further file cost the command only one lstat"),
        (FEW, "if the larger changed layer also cost nothing"),
    ):
        floor = least_command_s + seconds[count] - command_s[count]
        print(f"floor {floor / seconds[FEW]:.2f}, {condition}")
    print(f"load average {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores")
    return has_failed


def main() -> None:
    """Run both in turns, and print the medians. The exit code is 1 if Shoal failed a request."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--times", type=int, default=5)
    parser.add_argument("--large", action="store_true", help="500 MB and 20,000 files")
    parser.add_argument("--growth", action="store_true", help="only Shoal: 200 and 20,000 files")
    parser.add_argument("--round-trip", type=int, nargs="+", metavar="MS", help="default: 0 50")
    parser.add_argument("--buildx", type=Path, help="this plugin lets Compose use BuildKit")
    parser.add_argument("--local-compose", action="store_true", help="give Compose no ssh or delay")
    options, has_failed = parser.parse_args(), False
    if options.growth:
        if options.large or options.buildx or options.local_compose or options.round_trip:
            parser.error("--growth takes only --times")
        sys.exit(measure_growth(options.times))
    check_tools(options.buildx)
    with contextlib.ExitStack() as labs:
        cluster, peer = Cluster("bench-release"), DockerCluster("bench-release-docker")
        for lab in (cluster, peer):
            lab.down()
            labs.callback(lab.down)
        own_site = shoal_site(cluster, options.large)
        peer_site = compose_site(peer, options.large, options.buildx)
        if options.local_compose:
            peer_site.shell.environment["HOST"] = peer.machines[0].host
        for site in (own_site, peer_site):
            site.deploy("first")
        for delay in options.round_trip or (0, 50):
            own_site.relay.round_trip_s = peer_site.relay.round_trip_s = delay / 1000
            shoal, compose = [], []
            uses = [image_disk_use(cluster)]
            for number in range(options.times):
                shoal.append(done := own_site.deploy(f"change {delay} {number}"))
                done.moments.update(steps(cluster, own_site.shell.home, done.began))
                uses.append(image_disk_use(cluster))
                compose.append(peer_site.deploy(f"change {delay} {number}"))
            print(f"\nround trip of {delay} ms")
            report(shoal, compose)
            report_disk(uses, layer_disk_use(cluster))
            has_failed |= any(one.failed for one in shoal)
        trips = ["the multiplexer's greeting", *round_trips(own_site)]
        print(f"\nShoal's round trips before new code runs: {len(trips)}", *trips, sep="\n  ")
        print(f"round trips of one ssh login: {own_site.login_round_trips():.0f}")
        print(f"Docker {peer.machines[0].api.get('/version')['Version']}")
    print(f"load average {os.getloadavg()[0]:.1f} on {os.cpu_count()} cores")
    sys.exit(has_failed)


if __name__ == "__main__":
    main()
