"""Copies real databases into staging, and promotes staging's images with the role of CI."""

import re

import pytest

from lab import stand_ins
from lab.cluster import SUBNET
from tests.databases import lab_registry
from tests.support.lab.laptop_shell import LaptopShell

pytestmark = [pytest.mark.root, pytest.mark.timeout(600)]

SETTINGS = {"insecure_registries": [str(SUBNET)]}
PASSWORD = 's3cret \\ "it\'s" $HOME #1'
COMPOSE = """
x-quick: &quick {deploy: {update_config: {monitor: 1ms}}}
services:
  pg:
    <<: *quick
    image: postgres:17
    environment: {POSTGRES_PASSWORD: $PASSWORD}
    volumes: ["pg:/var/lib/postgresql/data"]
    healthcheck: {test: pg_isready -h 127.0.0.1, interval: 1s, start_period: 5m}
  maria:
    <<: *quick
    image: mariadb:11
    command: --innodb-log-file-size=8M
    environment: {MARIADB_ROOT_PASSWORD: $PASSWORD, MARIADB_DATABASE: shop}
    volumes: ["maria:/var/lib/mysql"]
    healthcheck: {test: nc 127.0.0.1 3306 -e true, interval: 1s, start_period: 5m}
  redis: {<<: *quick, image: "redis:7", command: --appendonly yes, volumes: ["redis:/data"]}
  migrate: {build: ., command: "true"}
  web:
    <<: *quick
    build: .
    depends_on: {migrate: {condition: service_completed_successfully}}
volumes: {pg: {}, maria: {}, redis: {}}
"""
DOCKERFILE = """FROM redis:7
STOPSIGNAL KILL
ENTRYPOINT []
CMD ["sleep", "1d"]
COPY release /
"""
DEPLOY = "shoal stack deploy --resolve-image never"
LOGINS = {
    "pg": 'PGPASSWORD="$POSTGRES_PASSWORD" psql -h pg -U postgres -Atc "select 7"',
    "maria": 'mariadb -h 127.0.0.1 -p"$MARIADB_ROOT_PASSWORD" -Ne "select 7"',
}


@pytest.fixture(scope="module")
def shell(cluster):
    shell = LaptopShell(cluster, 1)
    for recipe in (stand_ins.postgres, stand_ins.mariadb, stand_ins.redis):
        cluster.load(stand_ins.cached(recipe(), stand_ins.cache_directory()))
    shell.run("mkdir ann ci")
    files = {"ann/compose.yaml": COMPOSE, "ci/compose.yaml": COMPOSE, "ann/Dockerfile": DOCKERFILE}
    for name, text in (files | {"ann/.env": "PASSWORD=live", "password": PASSWORD}).items():
        (shell.home / name).write_text(text)
    shell.run(f"cd ann; echo 1 >release; {DEPLOY} shop; echo 2 >release; {DEPLOY} staging")
    return shell


def test_staging_gets_its_own_passwords_by_the_printed_commands(shell, cluster):
    shell.run("shoal stack env set --resolve-image never staging PASSWORD <password")
    shell.run("shoal stack exec shop redis redis-cli set job 1")
    (cluster.directory / "repository").mkdir()
    shell.run(f"shoal backup enable {cluster.directory}/repository --kit kit")
    said = shell.run("shoal backup restore --from shop staging")
    assert "volume staging_redis is not restored" in said
    assert shell.run("shoal stack exec staging redis redis-cli exists job") == "0\n"
    for service, login in LOGINS.items():
        check = f"shoal stack exec staging {service} sh -c '{login}' </dev/null"
        assert re.search("password authentication failed|Access denied", shell.run(f"! {check}"))
        said += shell.run(re.search(f"if staging_{service} refuses .*, run: (.+)", said)[1])
        assert shell.run(check) == "7\n"
    assert "s3cret" not in said + shell.run("shoal stack logs staging")


def test_ci_promotes_without_sources_and_the_images_outlast_staging(shell, cluster):
    shell.run("shoal access add ci --role deploy --stack staging --stack shop --out ci-access")
    as_ci = (
        f"cd ci; export SHOAL_HOST=tcp://{cluster.machines[0].ip}:2376 DOCKER_TLS_VERIFY=1"
        " DOCKER_CERT_PATH=~/ci-access; until shoal stack ls; do sleep 0.5; done;"
    )
    release = "shoal stack exec shop web cat /release"
    said = shell.run(f"{as_ci} {DEPLOY} --images-from staging shop")
    assert "update service shop_migrate" in said
    assert shell.run(release) == "2\n"
    shell.run(f"shoal stack rm staging; {as_ci} shoal stack rollback shop")
    assert shell.run(release) == "1\n"
    shell.run(f"{as_ci} shoal stack rollback --to 2 shop")
    assert shell.run(release) == "2\n"


def test_pull_builds_unchanged_sources_on_a_newer_base(shell, cluster, tmp_path):
    with lab_registry.running(cluster, tmp_path) as registry:
        shell.run("mkdir base; echo 1 >base/release")
        (shell.home / "base/compose.yaml").write_text("services: {web: {build: .}}")
        (shell.home / "base/Dockerfile").write_text(
            DOCKERFILE.replace(" ", f" {registry.host}/", 1)
        )
        registry.push(stand_ins.redis(), build=1)
        shell.run(f"cd base; {DEPLOY} base")
        assert "Nothing differs" in shell.run(f"cd base; {DEPLOY} --pull base")
        registry.push(stand_ins.redis(), build=2)
        assert "Nothing differs" in shell.run(f"cd base; {DEPLOY} base")
        shell.run(f"cd base; {DEPLOY} --pull base")
        assert shell.run("shoal stack exec base web cat /build") == "2"
