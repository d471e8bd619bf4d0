services:
  db:
    image: postgres:17
    environment:
      POSTGRES_USER: gitea
      POSTGRES_PASSWORD: right password
    volumes:
      - db:/var/lib/postgresql/data
    healthcheck:
      test: pg_isready -q -t 10 -h 127.0.0.1 -U gitea
      <<: &checks
        interval: 10s
        timeout: 15s
        start_period: 2m
        start_interval: 500ms

  migrate:
    image: gitea:1
    command: gitea migrate
    restart: "no"
    secrets: &settings
      - {source: settings, target: app.ini}
    depends_on:
      db: {condition: service_healthy}

  web:
    image: gitea:1
    secrets: *settings
    volumes:
      - data:/data
    depends_on:
      migrate: {condition: service_completed_successfully}
    healthcheck:
      test: wget -q -O /dev/null http://127.0.0.1:3000/api/healthz
      <<: *checks
    deploy:
      replicas: 2
      update_config: {order: start-first, parallelism: 2, monitor: 2s}
      labels:
        shoal.route: gitea.test:3000
        shoal.volumes: home

volumes:
  db:
  data:

secrets:
  settings:
    file: app.ini
