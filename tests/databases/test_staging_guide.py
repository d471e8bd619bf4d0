"""Types docs/guides/staging.md. Each job of CI has its role, and a checkout without env files."""

import re
import textwrap

import pytest

from lab import images, stand_ins
from tests.support import manual
from tests.support.lab.laptop_shell import LaptopShell

pytestmark = [pytest.mark.root, pytest.mark.timeout(600)]

PAGE = manual.GUIDES["staging"].read_text().replace("example.com", "test")
MOUNTS_PRODUCTION = """\
services:
  web: {image: "web:1", volumes: ["data:/data"]}
volumes:
  data: {name: shop_data, external: true}
"""


def write_checkouts(shell):
    compose = textwrap.dedent(re.search(r"^    services:\n(?:    .+\n)+", PAGE, re.M)[0])
    staging = textwrap.dedent(re.search(r"^    ENV_FILE=(?:.+\n)+", PAGE, re.M)[0])
    shell.run("mkdir ann ci pr")
    files = {"ann/.env": "DB_PASSWORD=live", "ann/.env.staging": staging}
    for who in ("ann", "ci", "pr"):
        files[f"{who}/compose.yaml"] = compose
        files[f"{who}/Dockerfile"] = f"FROM web:1\nENV RELEASE={who}\n"
    for name, text in files.items():
        (shell.home / name).write_text(text)


def as_user(cluster, who, command):
    if who == "ann":
        return f"cd ann; {command}"
    return (
        f"cd {who}; export SHOAL_HOST=tcp://{cluster.machines[0].ip}:2376 DOCKER_TLS_VERIFY=1"
        f" DOCKER_CERT_PATH=~/{who}-access; until shoal stack ls; do sleep 0.5; done; {command}"
    )


def test_the_commands_of_the_guide_work(cluster):
    shell = LaptopShell(cluster, 1)
    cluster.load(stand_ins.cached(stand_ins.postgres(), stand_ins.cache_directory()))
    cluster.load(images.web_archive(cluster.directory, 1))
    write_checkouts(shell)
    for who, command in re.findall(r"^    (\w+)\$ (.+)", PAGE, re.M):
        if "backup restore" in command:
            (cluster.directory / "repository").mkdir()
            shell.run(f"shoal backup enable {cluster.directory}/repository --kit kit")
        shell.run(as_user(cluster, who, manual.on_lab(command)))
    report = "web sh -c 'echo $RELEASE $DB_PASSWORD'"
    assert shell.run(f"shoal stack exec shop {report}") == "ci live\n"
    assert shell.run(f"shoal stack exec staging {report}") == "ci another-password\n"

    (shell.home / "pr/compose.yaml").write_text(MOUNTS_PRODUCTION)
    deploy = manual.on_lab("shoal stack deploy pr-18")
    refusal = shell.run(as_user(cluster, "pr", f"! {deploy} 2>&1"))
    assert "shop_data" in refusal
    assert "pr-18" not in shell.run("shoal stack ls")
