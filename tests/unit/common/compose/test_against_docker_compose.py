"""Checks that `docker compose` reads the same files in the same way."""

import subprocess

from tests.support.paths import COMPOSE
from tests.unit.common.compose.conftest import Directory

# Settings of a service in the first file, and in the second.
MERGED = [
    ("dns: 1.1.1.1", "dns: [8.8.8.8]"),
    ("dns_search: a", "dns_search: b"),
    ("tmpfs: /a", "tmpfs: [/b]"),
    ("extra_hosts: ['a:1.1.1.1', 'b:::1']", "extra_hosts: {c: 3.3.3.3}"),
    ("devices: ['/dev/a:/dev/x']", "devices: ['/dev/c:/dev/x:rwm']"),
    ("logging: {driver: local, options: {max-size: 1m}}", "logging: {driver: syslog}"),
    ("logging: {driver: local, options: {max-size: 1m}}", "logging: {options: {max-file: 2}}"),
    ("logging: {options: {max-size: 1m}}", "logging: {driver: local}"),
    ("configs: [site]", "configs: [{source: site, target: /site, mode: 0440}]"),
    ("ports: ['80:80']", "ports: ['80:80/tcp', '81:80/UDP']"),
    ("ports: ['80:80']", "ports: "),
    ("volumes: ['data:/a']", "volumes: [{type: bind, source: c, target: /a}]"),
    ("volumes: ['data:/a/']", "volumes: ['data:/a:ro']"),
    ("command: [a]", "command: "),
    ("ulimits: {nofile: {soft: 1, hard: 2}}", "ulimits: {nofile: 5}"),
    ("deploy: {replicas: 2, labels: [a=1, b=2]}", "deploy: {labels: {a: 3}}"),
    ("deploy: {placement: {constraints: [a==b]}}", "deploy: {placement: {constraints: [c==d]}}"),
    ("environment: {A: 1, B: $$HERE}", "environment: [A, HERE]"),
]

ENV = r"""
HASH=#a#b # why
QUOTED='it\'s $HERE' # why
BACK='\\'
COLON: $HERE
DOLLARS=a$$b
""" + "LINES=a\u2028b\x0cc\n"  # fmt: skip


def test_docker_compose_merges_files_in_the_same_way(directory: Directory) -> None:
    """The merged file of `docker compose` and the original files give the same services."""
    first = [f"  s{place}:\n    image: a\n    {text}" for place, (text, _) in enumerate(MERGED)]
    second = [f"  s{place}:\n    {text}" for place, (_, text) in enumerate(MERGED)]
    directory.write(
        {
            "a.yaml": "\n".join(
                ["volumes: {data: {}}", "configs: {site: {content: a}}", "services:", *first]
            ),
            "b.yaml": "\n".join(["services:", "  env: {image: a, env_file: e}", *second]),
            "e": ENV,
        }
    )
    files = [word for name in ("a.yaml", "b.yaml") for word in ("-f", directory.path / name)]
    env = {"HOME": str(directory.path), "HERE": "h"}
    told = subprocess.check_output([COMPOSE, *files, "config", "--no-normalize"], env=env)
    (directory.path / "theirs.yaml").write_bytes(told)
    ours, theirs = (
        {service["Name"]: service for service in directory.stack(*files, HERE="h")["Services"]}
        for files in (["a.yaml", "b.yaml"], ["theirs.yaml"])
    )
    assert ours == theirs
