"""What a service is, by its command, its image, its variables and its mounts."""

import ast
import random
import shlex

import pytest

from common.model.mounts import Mount
from common.model.task import ContainerSpec
from common.volumes import database_table
from common.volumes.data_directories import database_at
from common.volumes.database_table import MYSQL, POSTGRESQL, REDIS
from common.volumes.image_settings import ImageSettings, telling_variables
from common.volumes.service_kind import ServiceRole, classify
from tests.support.paths import ROOT
from tests.unit.import_graph import import_statements, sources

DATA = (Mount(source="data", target="/var/lib/postgresql/data"),)
PRODUCT = ("cli", "common", "manager", "node", "worker")


def kind(command="", image="own:1", settings=None, **fields):
    container = ContainerSpec(image=image, args=tuple(shlex.split(command)), **fields)
    return classify({}, container, settings)


def script(text):
    return shlex.join(("sh", "-c", text))


@pytest.mark.parametrize(
    ("command", "database"),
    [
        ("docker-entrypoint.sh postgres -c jit=off", POSTGRESQL),
        ("tini -- gosu postgres /usr/lib/postgresql/17/bin/postgres", POSTGRESQL),
        ("wait-for etcd:2379 -- mysqld", MYSQL),
        ("tini -g postgres", POSTGRESQL),
        ("bash -x /entrypoint.sh mysqld", MYSQL),
        ("runuser -u postgres -- postgres", POSTGRESQL),
        ("sudo -E -u mysql mysqld", MYSQL),
        (script("numactl --interleave=all mysqld"), MYSQL),
        ("bash -euo pipefail -c 'exec mariadbd --user=mysql'", MYSQL),
        (script("chown -R postgres /x && exec su-exec postgres postgres"), POSTGRESQL),
        (script("pg_ctl start; psql -f a.sql; pg_ctl stop\nexec postgres\n"), POSTGRESQL),
        (script("su postgres -c 'postgres -D /x'"), POSTGRESQL),
        (script("if true; then exec postgres; else exit 1; fi"), POSTGRESQL),
        (script("# it's the server\nA=1 postgres \\\n -c jit=off 2>&1 | tee log"), POSTGRESQL),
        (script("bash /entrypoint.sh mysqld & sleep 9; mysql <a.sql; wait $!"), MYSQL),
        (script('redis-server --requirepass "$(cat /run/secrets/a)"'), REDIS),
        (script("redis-server redis.conf --daemonize no"), REDIS),
    ],
)
def test_a_server_is_found_behind_shells_and_wrappers(command, database):
    found = kind(command)
    assert (found.database, found.role) == (database, ServiceRole.SERVER)


@pytest.mark.parametrize(
    "command",
    [
        "./wait-for-postgres.sh postgres python app.py",
        "./wait-for-it.sh postgres -- python app.py",
        "./entrypoint.sh postgres python app.py",
        "/backup.sh postgres",
        "./entrypoint.sh postgres 5432",
        "./start.sh --host postgres --port 5432",
        "npm test -- --db postgres",
        "runuser -u postgres -- psql",
        "sudo -E -u postgres ./seed.sh",
        script("su postgres <seed.sh"),
        script("pg_ctl status"),
        script("case $DB in\npostgres|pg) pg_dump;;\nesac; sleep 1d"),
        script("until psql -h postgres -U postgres -c ''; do sleep 1; done; exec app"),
        script("echo 'first; postgres'"),
        script("postgres --version"),
        script("cat >pool.ini <<END\npostgres = host=db\nEND\nexec pgbouncer pool.ini"),
    ],
)
def test_the_name_of_a_server_is_not_its_start(command):
    found = kind(command, "postgres:17")
    assert (found.is_stateful, found.role) == (False, ServiceRole.WORKER)


@pytest.mark.parametrize(
    "text",
    [
        "pg_ctl start && psql -f seed.sql && pg_ctl stop",
        "mysqld --initialize-insecure",
        "redis-server & exec node app.js",
    ],
)
def test_a_script_that_only_uses_a_server_may_end(text):
    found = kind(script(text))
    assert (found.is_stateful, found.role) == (True, ServiceRole.WORKER)


@pytest.mark.parametrize(
    ("entrypoint", "command"),
    [
        ("psql", "-h postgres -U app -f /seed.sql"),
        ("pg_isready", "-U postgres"),
        ("pg_dump", "--host=db postgres"),
        ("redis-cli", "-h redis-server -p 6379 ping"),
        ("", "--redis.addr redis-server"),
        ("", "--storage cassandra"),
    ],
)
def test_the_options_of_a_client_start_no_server(entrypoint, command):
    words = tuple(command.split())
    container = ContainerSpec(image="own:1", command=tuple(entrypoint.split()), args=words)
    assert not classify({}, container).is_stateful
    assert telling_variables([], container.command, words) == ()


def test_an_unknown_script_may_start_the_server_in_its_arguments():
    found = kind("/init.sh redis-server --appendonly yes")
    assert (found.is_stateful, found.is_database_server) == (True, False)


@pytest.mark.parametrize(("command", "is_server"), [("-c jit=off", True), ("-h db -f a", False)])
def test_a_client_may_be_built_from_the_image_of_its_server(command, is_server):
    built = ImageSettings(env=("PG_MAJOR=17",))
    found = kind(command, settings=built, env=("POSTGRES_PASSWORD=x",))
    assert found.is_stateful == is_server


def test_any_script_can_be_read():
    chance = random.Random(1)
    parts = [*"'\"\\;&|()#\n $=-", "postgres", "exec ", "sh -c ", "gosu ", "--", " -D ", "sudo -u "]
    for _ in range(3000):
        text = "".join(chance.choices(parts, k=chance.randrange(12)))
        assert kind(script(text)).database is None or "postgres" in text
        assert kind(script(f"exec postgres\n{text}")).is_database_server


def test_an_image_shows_its_server_by_its_own_command():
    env = telling_variables(["A=secret"], ["docker-entrypoint.sh"], ["postgres"])
    assert kind(settings=ImageSettings(env=env)).database is POSTGRESQL
    assert not kind("psql", settings=ImageSettings(env=env)).is_stateful
    assert telling_variables([], ["docker-entrypoint.sh"], ["backup", "postgres"]) == ()


@pytest.mark.parametrize(
    ("command", "env", "is_server"),
    [
        ("", ("POSTGRES_PASSWORD_FILE=/x",), True),
        ("-c jit=off", ("POSTGRES_PASSWORD=x",), True),
        ("", (), False),
        ("", ("POSTGRES_PASSWORD=x", "POSTGRES_HOST=db"), False),
        ("chown -R 999 /var/lib/postgresql", ("POSTGRES_PASSWORD=x",), False),
    ],
)
def test_a_mount_alone_makes_no_server(command, env, is_server):
    found = kind(command, env=env, mounts=DATA)
    assert (found.is_stateful, found.is_database_server) == (True, is_server)


@pytest.mark.parametrize(
    ("image", "command", "env", "directories"),
    [
        ("postgres", "-D /a", "PGDATA=/b", "/a"),
        ("postgres", "postgres -c data_directory=/a -D/b", "", "/a"),
        ("postgres", script('export PGDATA=/a; exec postgres -D "$PGDATA"'), "PGDATA=/b", "/a"),
        ("mysql", script("exec mysqld --datadir='/a/'"), "", "/a"),
        ("redis/redis-stack", "", "REDIS_ARGS=--dir /a", "/a"),
        ("bitnami/valkey", "", "VALKEY_DATA_DIR=/a", "/a"),
        ("quay.io/coreos/etcd", "", "ETCD_DATA_DIR=/a", "/a"),
        ("apache/kafka", "", "KAFKA_LOG_DIRS=/a,/b", "/a /b"),
        ("elasticsearch", "", "path.data=/a", "/a"),
        ("minio/minio", "server /a --console-address :9001", "", "/a"),
        ("minio/minio", "server /b", "MINIO_VOLUMES=/a", "/a"),
        ("cockroachdb/cockroach", "start --store=path=/a,size=1GB", "", "/a"),
    ],
)
def test_the_service_names_its_directory(image, command, env, directories):
    found = kind(command, image, env=(env,))
    assert (found.data_directories, found.is_guess) == (tuple(directories.split()), False)


@pytest.mark.parametrize(
    ("image", "env", "directory"),
    [
        ("bitnami/valkey:8", "", "/bitnami/valkey/data"),
        ("bitnamilegacy/mariadb", "", "/bitnami/mariadb"),
        ("redis:7", "REDIS_DATA_DIR=/srv/of/the/host", "/data"),
        ("bitnami/zookeeper", "ZOO_DATA_DIR=/a", "/bitnami/zookeeper"),
        ("bitnami/rabbitmq", "RABBITMQ_MNESIA_BASE=/a", "/bitnami/rabbitmq/mnesia"),
        ("influxdb:2", "INFLUXDB_DATA_DIR=/srv/of/the/host", "/var/lib/influxdb2"),
        ("mysql:8", "PGDATA=/a", "/var/lib/mysql"),
        ("apache/kafka:4", "KAFKA_HEAP_OPTS=-Xmx1g", "/tmp/kraft-combined-logs"),
        ("apache/kafka-native", "KAFKA_NODE_ID=1", "/tmp/kafka-logs"),
        ("confluentinc/cp-kafka", "KAFKA_NODE_ID=1", "/var/lib/kafka/data"),
    ],
)
def test_otherwise_the_table_has_a_guess(image, env, directory):
    found = kind("", image, env=(env,))
    assert (found.data_directories[0], found.is_guess) == (directory, True)


@pytest.mark.parametrize("image", ["postgres:17", "own:1"])
@pytest.mark.parametrize(
    ("fields", "has_data"),
    [
        ({"source": "data"}, True),
        ({"source": "data", "read_only": True}, False),
        ({"type": "bind", "source": "/srv/data"}, True),
        ({"type": "bind", "source": "/srv/data", "read_only": True}, False),
        ({"type": "volume"}, False),
        ({"type": "tmpfs"}, False),
    ],
)
def test_only_a_writable_mount_with_a_source_holds_data(image, fields, has_data):
    mount = Mount(target=DATA[0].target, **fields)
    service = kind(image=image, mounts=(mount,))
    assert service.data_mounts == ((mount,) if has_data else ())


@pytest.mark.parametrize("read_only", [False, True])
def test_only_writing_the_files_of_a_database_makes_a_service_stateful(read_only):
    mount = Mount(source="data", target=DATA[0].target, read_only=read_only)
    assert kind("backup", mounts=(mount,)).is_stateful is not read_only


@pytest.mark.parametrize(
    ("target", "env", "database"),
    [
        ("/var/lib/mysql", "", MYSQL),
        ("/bitnami//redis/data/", "", REDIS),
        ("/bitnami/mariadb/data", "", MYSQL),
        ("/var/lib/postgresql", "", POSTGRESQL),
        ("/var/lib/postgresql/18/docker", "", POSTGRESQL),
        ("/srv", "PGDATA=/srv/pg", POSTGRESQL),
        ("/srv/p", "PGDATA=/srv/pg", None),
        ("/srv", "UPLOADS=/srv/pg", None),
        ("/var/lib/mysql-files", "", None),
        ("/var/lib", "", None),
        ("/data", "", None),
    ],
)
def test_the_target_of_a_mount_tells_whose_data_it_holds(target, env, database):
    assert database_at(target, [env]) is database


def test_data_at_an_unknown_place_may_be_in_any_writable_directory():
    writable = Mount(source="data", target="/srv/data")
    read_only = Mount(source="seed", target="/srv/seed", read_only=True)
    file = Mount(type="bind", source="/srv/db.conf", target="/etc/db.conf")
    service = kind(image="postgres:17", mounts=(read_only, writable, file))
    assert service.data is None
    assert service.data_mounts == (writable,)


def test_a_job_is_no_server_and_a_port_or_a_route_makes_one():
    database, app = ContainerSpec(image="postgres"), ContainerSpec(image="app")
    assert classify({}, database, is_job=True).role is ServiceRole.ONE_TIME
    assert classify({"shoal.stateful": "off"}, database).role is ServiceRole.WORKER
    assert classify({}, app, has_ports=True).role is ServiceRole.SERVER
    assert classify({"shoal.route": "a.test:80"}, app).role is ServiceRole.SERVER


def other_modules():
    paths = (path for package in PRODUCT for path in sources(package))
    return [path for path in paths if path.parent != ROOT / "common/volumes"]


def test_nothing_else_detects_databases():
    """Other modules may compare the answer with a row, but neither search nor copy the table."""
    private = {"server_commands", "data_directories", "DATABASES", "image_database"}
    names = {n for row in database_table.DATABASES for n in f"{row.programs} {row.images}".split()}
    names |= {"PGDATA", "/var/lib/postgresql"}
    names |= {path for row in database_table.DATABASES for path in row.directories.split()}
    found = set()
    for path in other_modules():
        text, used = path.read_text(), set()
        if "common.volumes" in text:
            for node in import_statements(path):
                parts = (getattr(node, "module", "") or "").split(".")
                if parts[:2] == ["common", "volumes"]:
                    used |= private & {*parts, *(alias.name for alias in node.names)}
        if any(name in text for name in names):
            nodes = ast.walk(ast.parse(text))
            used |= names.intersection(n.value for n in nodes if isinstance(n, ast.Constant))
        found |= {(str(path.relative_to(ROOT)), name) for name in used}
    assert found == {("cli/commands/stacks/stack_passwords.py", "mysqld")}  # it starts that one


@pytest.mark.parametrize("command", ["influxdb3 serve", "serve", "--node-id a"])
def test_influxdb_3_has_its_data_where_its_variable_says(command):
    found = kind(command, "influxdb:3", env=("INFLUXDB3_DATA_DIR=/srv",))
    assert found.configured_directory == "/srv"


def test_the_client_of_influxdb_3_is_no_database():
    assert not kind("influxdb3 create token", "influxdb:3").is_stateful


def test_a_file_of_settings_as_the_command_starts_valkey():
    assert kind("/etc/valkey.conf", "valkey/valkey:8").database is REDIS


def test_a_sentinel_with_a_file_of_settings_is_no_database():
    assert not kind("/etc/sentinel.conf --sentinel", "redis:7").is_stateful
