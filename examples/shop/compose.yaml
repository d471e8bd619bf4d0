# A small shop: nginx, an app with uploads, a migration and a worker, PostgreSQL and Redis.
# README.md says how to deploy it.
services:
  web:
    image: nginx:1.28-alpine
    ports:
      - "${SHOP_PORT:-8080}:80"
    configs:
      - source: nginx
        target: /etc/nginx/conf.d/default.conf
    networks: [front]
    healthcheck:
      test: wget -q -O /dev/null http://127.0.0.1/health
      <<: &checks
        interval: 10s
        timeout: 15s
        start_period: 2m
        start_interval: 500ms
    deploy:
      replicas: 2
      update_config:
        order: start-first
        failure_action: rollback

  # Runs once in each deployment. If it fails, the app and the worker keep their old code.
  migrate:
    <<: &code
      build: app
      environment:
        SHOP_RELEASE: ${SHOP_RELEASE:-1}
        PGHOST: db
        PGUSER: shop
        PGPASSWORD_FILE: /run/secrets/db_password
        REDIS_HOST: redis
        REDIS_PASSWORD_FILE: /run/secrets/redis_password
      user: nobody
      secrets: [db_password, redis_password]
    command: python migrate.py
    restart: "no"
    depends_on:
      db: {condition: service_healthy}
    networks: [back]

  # Shares `uploads` with the app, so the worker and all replicas of the app run on one node.
  worker:
    <<: *code
    command: python worker.py
    volumes:
      - uploads:/uploads
    depends_on:
      migrate: {condition: service_completed_successfully}
    networks: [back]

  app:
    <<: *code
    volumes:
      - uploads:/uploads
    depends_on:
      migrate: {condition: service_completed_successfully}
    networks: [front, back]
    healthcheck:
      test: wget -q -O /dev/null http://127.0.0.1:8000/
      <<: *checks
    deploy:
      replicas: 3
      update_config:
        parallelism: 3
        order: start-first
        monitor: 2s
        failure_action: rollback
      rollback_config:
        parallelism: 3
        order: start-first

  db:
    image: postgres:17
    command: postgres -c max_connections=${DB_CONNECTIONS:-100}
    environment:
      POSTGRES_USER: shop
      POSTGRES_PASSWORD_FILE: /run/secrets/db_password
    secrets: [db_password]
    volumes:
      - db:/var/lib/postgresql/data
    networks: [back]
    stop_grace_period: 1m
    healthcheck:
      # By TCP: while the image sets up a new database, a temporary server answers at the socket.
      test: pg_isready -q -t 10 -h 127.0.0.1 -U shop
      <<: *checks

  redis:
    image: redis:7
    command:
      - sh
      - -c
      - >-
        exec docker-entrypoint.sh redis-server --appendonly yes --appendfsync always
        --requirepass "$$(cat /run/secrets/redis_password)"
    secrets: [redis_password]
    volumes:
      - redis:/data
    networks: [back]
    healthcheck:
      test: REDISCLI_AUTH=$$(cat /run/secrets/redis_password) redis-cli ping | grep -q PONG
      <<: *checks

networks:
  front:
  back:

volumes:
  db:
  redis:
  uploads:

configs:
  nginx:
    file: web/nginx.conf

secrets:
  db_password:
    name: shop_db_password
    external: true
  redis_password:
    name: shop_redis_password
    external: true
