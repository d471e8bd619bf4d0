# Each first start waits for the test, longer than its health check allows.
x-check: &check {interval: 3s, timeout: 30s, retries: 3, start_period: "${START_PERIOD}"}
services:
  postgres:
    image: ${REGISTRY}/postgres:17
    # Behind a shell, it needs all the care that the other databases get by their images.
    command: sh -c "echo starting; exec docker-entrypoint.sh postgres"
    environment: {POSTGRES_PASSWORD: secret, RELEASE: "${RELEASE}"}
    volumes:
      - postgres:/var/lib/postgresql/data
      - ./setup:/docker-entrypoint-initdb.d:ro
    healthcheck: {<<: *check, test: pg_isready -h 127.0.0.1}
  mariadb:
    image: ${REGISTRY}/mariadb:11
    command: --innodb-log-file-size=8M
    environment: {MARIADB_ROOT_PASSWORD: secret, MARIADB_DATABASE: shop, RELEASE: "${RELEASE}"}
    volumes:
      - mariadb:/var/lib/mysql
      - ./setup:/docker-entrypoint-initdb.d:ro
    healthcheck: {<<: *check, test: mariadb -h 127.0.0.1 -psecret -e 'select 1'}
  redis:
    image: ${REGISTRY}/redis:7
    command: --appendonly yes --appendfsync always
    environment: {RELEASE: "${RELEASE}"}
    volumes: ["redis:/data"]
    healthcheck: {<<: *check, test: redis-cli get ready | grep -q yes}
  rabbitmq:
    image: ${REGISTRY}/rabbitmq:4
    environment: {RABBITMQ_DEFAULT_USER: shop, RABBITMQ_DEFAULT_PASS: secret, RELEASE: "${RELEASE}"}
    volumes:
      - rabbitmq:/var/lib/rabbitmq
      - ./enabled_plugins:/etc/rabbitmq/enabled_plugins:ro
      - ./rabbitmq-env.conf:/etc/rabbitmq/rabbitmq-env.conf:ro
    healthcheck: {<<: *check, test: nc 127.0.0.1 61613 -e true}
  app:
    image: ${REGISTRY}/clients:1
    environment: {RELEASE: "${APP_RELEASE}"}
    configs: [{source: client, target: /client.sh}]
configs:
  client: {file: client.sh}
volumes:
  postgres:
  mariadb:
  redis:
  rabbitmq:
