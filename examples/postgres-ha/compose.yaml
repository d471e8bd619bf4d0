# PostgreSQL at db:5432, on three machines, of which any one may fail. See README.md.
x-etcd: &etcd
  build: image
  command: [start-etcd]
  environment:
    SERVICE: "{{.Service.Name}}"
  networks: [postgres-ha]
  healthcheck:
    # The others reach a member only once it is healthy, so this check cannot ask for a quorum.
    test: [CMD, wget, -q, -O, /dev/null, "http://127.0.0.1:2380/version"]
    interval: 30s
    start_period: 10m
    start_interval: 2s
  deploy:
    labels:
      shoal.replicated: etcd
      shoal.apart: etcd1,etcd2,etcd3
      shoal.stateful: "on"

# Patroni writes all that etcd holds again, so it needs no backup.
x-etcd-volume: &etcd-volume
  labels: {shoal.backup: "off"}

services:
  # The app connects to this proxy, which leads to the primary.
  db:
    build: image
    command: [haproxy, -W, -db, -f, /etc/postgres-ha/haproxy.cfg]
    environment: # for psql and pg_dump in `shoal service exec`
      PGHOST: 127.0.0.1
      PGUSER: ${POSTGRES_USER:-postgres}
      PGDATABASE: ${POSTGRES_DB:-${POSTGRES_USER:-postgres}}
      PGPASSWORD: ${POSTGRES_PASSWORD:?}
    networks: [default, postgres-ha]
    healthcheck:
      # It waits for a primary only at the start: a failover is no reason to kill the proxy.
      test: test -e /tmp/ready || { psql "target_session_attrs=primary connect_timeout=2" -c "" && touch /tmp/ready; }
      interval: 1m
      start_period: 24h
      start_interval: 1s
    deploy:
      replicas: 3

  pg:
    build: image
    command: [start-patroni]
    environment:
      PATRONI_NAME: "pg{{.Task.Slot}}"
      POSTGRES_USER: ${POSTGRES_USER:-postgres}
      POSTGRES_DB: ${POSTGRES_DB:-${POSTGRES_USER:-postgres}}
      POSTGRES_PASSWORD: ${POSTGRES_PASSWORD:?}
    networks: [postgres-ha]
    volumes: ["pg:/var/lib/postgresql/data"]
    stop_grace_period: 1m
    healthcheck:
      test: [CMD, is-healthy]
      interval: 10s
      start_period: 24h # a new member first copies the whole database
      start_interval: 1s
    deploy:
      replicas: 3
      placement: {max_replicas_per_node: 1}
      labels:
        shoal.replicated: postgres
        shoal.stateful: "on"
        shoal.backup.before: is-spare

  # etcd's members need names, which replicas do not have.
  etcd1: {<<: *etcd, volumes: ["etcd1:/var/lib/etcd"]}
  etcd2: {<<: *etcd, volumes: ["etcd2:/var/lib/etcd"]}
  etcd3: {<<: *etcd, volumes: ["etcd3:/var/lib/etcd"]}

networks:
  # etcd and Patroni's API ask for no password, so the app stays out of their network.
  postgres-ha: {internal: true}

volumes:
  pg: {name: "${COMPOSE_PROJECT_NAME}_pg-{{.Task.Slot}}"}
  etcd1: *etcd-volume
  etcd2: *etcd-volume
  etcd3: *etcd-volume
