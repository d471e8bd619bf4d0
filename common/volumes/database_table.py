"""The databases that Shoal knows by name. docs/reference/stateful-services.md lists them."""

from typing import NamedTuple


class DatabaseKind(NamedTuple):
    """What tells a database's server, and where it has its data. Spaces separate the values.

    - `programs`: the servers; an image with such a name counts, too
    - `images`: the last parts of images' names
    - `directories`: the default data directories, except /data, which any of them may use
    - `subcommands`: first arguments with which these images start the server
    - `settings`: the options and then the variables that name a data directory, the strongest first
    - `setup_variables`: those with which its official image sets up a new server
    - `version_variables`: those in which that image states its version
    - `ports`: those that give the database away in an image with an unknown name
    - `marks`: each has the names, joined by "+", that show a directory to be its data
    - `replication_signs`: texts in its image, command or variables that show a replica
    - `variable_prefixes`: how the names of its own variables begin
    """

    programs: str = ""
    images: str = ""
    directories: str = ""
    subcommands: str = ""
    settings: str = ""
    setup_variables: str = ""
    version_variables: str = ""
    ports: tuple[int, ...] = ()
    marks: str = ""
    replication_signs: str = ""
    variable_prefixes: str = ""


_BITNAMI_REPLICA = "replication_mode=slave replication_mode=replica _master_host="

POSTGRESQL = DatabaseKind(
    "postgres postmaster pg_ctl",
    "postgresql postgis pgvector pgvecto-rs pgautoupgrade timescaledb timescaledb-ha paradedb",
    "/var/lib/postgresql/data /bitnami/postgresql /home/postgres/pgdata/data",
    settings="--data_directory -D --pgdata POSTGRESQL_DATA_DIR PGDATA",
    setup_variables="POSTGRES_PASSWORD POSTGRES_HOST_AUTH_METHOD",
    version_variables="PG_MAJOR",
    ports=(5432,),
    marks="PG_VERSION",
    replication_signs=f"patroni repmgr pg_basebackup primary_conninfo {_BITNAMI_REPLICA}",
    variable_prefixes="PG POSTGRES",
)
MYSQL = DatabaseKind(
    "mysqld mysqld_safe mariadbd mariadbd-safe",
    "mysql mysql-server mariadb percona percona-server",
    "/var/lib/mysql /bitnami/mysql /bitnami/mariadb",
    settings="--datadir",
    setup_variables=(
        "MYSQL_ROOT_PASSWORD MYSQL_RANDOM_ROOT_PASSWORD MYSQL_ALLOW_EMPTY_PASSWORD "
        "MARIADB_ROOT_PASSWORD MARIADB_RANDOM_ROOT_PASSWORD MARIADB_ALLOW_EMPTY_ROOT_PASSWORD"
    ),
    version_variables="MYSQL_VERSION MARIADB_VERSION",
    ports=(3306,),
    marks="ibdata1 aria_log_control",
    replication_signs=f"galera wsrep {_BITNAMI_REPLICA}",
    variable_prefixes="MYSQL MARIADB",
)
MONGODB = DatabaseKind(
    "mongod",
    "mongo mongodb mongodb-community-server mongodb-enterprise-server percona-server-mongodb",
    "/data/db /bitnami/mongodb",
    settings="--dbpath",
    setup_variables="MONGO_INITDB_ROOT_PASSWORD",
    version_variables="MONGO_VERSION",
    ports=(27017,),
    marks="WiredTiger",
    replication_signs="replset replica_set",
    variable_prefixes="MONGO",
)
REDIS = DatabaseKind(
    "redis-server valkey-server keydb-server",
    "redis valkey keydb redis-stack redis-stack-server",
    "/bitnami/redis/data /bitnami/valkey/data /bitnami/keydb/data",
    settings="--dir REDIS_DATA_DIR VALKEY_DATA_DIR KEYDB_DATA_DIR",
    ports=(6379,),
    replication_signs=f"replicaof slaveof cluster_enabled {_BITNAMI_REPLICA}",
    variable_prefixes="REDIS VALKEY KEYDB",
)
RABBITMQ = DatabaseKind(
    "rabbitmq-server",
    "rabbitmq",
    "/var/lib/rabbitmq /bitnami/rabbitmq/mnesia",
    settings="RABBITMQ_MNESIA_DIR RABBITMQ_MNESIA_BASE",
)
KAFKA = DatabaseKind(
    "",
    "kafka kafka-native cp-kafka",
    "/var/lib/kafka/data /bitnami/kafka",
    settings="KAFKA_LOG_DIRS KAFKA_CFG_LOG_DIRS",
)
ZOOKEEPER = DatabaseKind(
    "",
    "zookeeper cp-zookeeper",
    "/var/lib/zookeeper/data /bitnami/zookeeper",
    settings="ZOO_DATA_DIR",
)
MINIO = DatabaseKind("", "minio", "/bitnami/minio/data", "server minio", "MINIO_VOLUMES")
QUEUES = (REDIS, RABBITMQ, KAFKA)  # these usually hold jobs that workers have yet to run
DATABASES = (
    POSTGRESQL,
    MYSQL,
    MONGODB,
    REDIS,
    DatabaseKind(
        "etcd",
        "",
        "/var/lib/etcd /etcd-data /bitnami/etcd",
        settings="--data-dir ETCD_DATA_DIR",
        marks="wal+snap",
    ),
    DatabaseKind(
        "influxd influxdb3",
        "influxdb",
        "/var/lib/influxdb2 /var/lib/influxdb /bitnami/influxdb",
        subcommands="serve",
        settings="--engine-path --data-dir INFLUXD_ENGINE_PATH INFLUXDB3_DB_DIR INFLUXDB3_DATA_DIR",
    ),
    DatabaseKind("cassandra", "", "/var/lib/cassandra /bitnami/cassandra"),
    DatabaseKind("clickhouse-server", "clickhouse", "/var/lib/clickhouse /bitnami/clickhouse"),
    DatabaseKind(
        "elasticsearch",
        "",
        "/usr/share/elasticsearch/data /bitnami/elasticsearch/data",
        settings="--path.data path.data",
        ports=(9200,),
        marks="node.lock",
    ),
    DatabaseKind(
        "opensearch",
        "",
        "/usr/share/opensearch/data /bitnami/opensearch/data",
        settings="--path.data path.data",
    ),
    RABBITMQ,
    MINIO,
    DatabaseKind("meilisearch", "", "/meili_data", settings="--db-path MEILI_DB_PATH"),
    DatabaseKind("qdrant", "", "/qdrant/storage", settings="QDRANT__STORAGE__STORAGE_PATH"),
    KAFKA,
    ZOOKEEPER,
    DatabaseKind("couchdb", "", "/opt/couchdb/data /bitnami/couchdb"),
    DatabaseKind(
        "neo4j",
        "",
        "/bitnami/neo4j",
        settings="NEO4J_server_directories_data NEO4J_dbms_directories_data",
    ),
    DatabaseKind(
        "sqlservr", "mssql/server azure-sql-edge", "/var/opt/mssql", settings="MSSQL_DATA_DIR"
    ),
    DatabaseKind(
        "", "cockroach", "/cockroach/cockroach-data", "start start-single-node", "--store"
    ),
    DatabaseKind("scylla", "", "/var/lib/scylla", settings="--workdir"),
    # These are known only by their port or their files.
    DatabaseKind(ports=(11211,)),  # Memcached
    DatabaseKind(marks="CURRENT+LOCK"),  # LevelDB, RocksDB
    DatabaseKind(marks="data.mdb"),  # LMDB
    DatabaseKind(marks="wal+chunks_head"),  # Prometheus
)

DATABASE_PORTS = frozenset(port for kind in DATABASES for port in kind.ports)
# A directory with all the names of one of these sets is a database.
DIRECTORY_MARKS = tuple(
    frozenset(mark.split("+")) for kind in DATABASES for mark in kind.marks.split()
)
