# Written for `docker compose up` on one machine. Nothing in it is meant for Shoal.
services:
  proxy:
    image: nginx:1.28-alpine
    restart: unless-stopped
    ports:
      - 127.0.0.1:8080:80
    volumes:
      - ./nginx.conf:/etc/nginx/nginx.conf
      - ./html:/usr/share/nginx/html:ro
    depends_on: [gitea, prometheus]

  gitea:
    image: gitea/gitea:1.25
    container_name: gitea
    restart: always
    environment:
      GITEA__database__DB_TYPE: postgres
      GITEA__database__HOST: db:5432
      GITEA__database__NAME: gitea
      GITEA__database__USER: gitea
      GITEA__database__PASSWD: gitea
      GITEA__security__INSTALL_LOCK: "true"
      GITEA__oauth2__JWT_SIGNING_ALGORITHM: HS256
    volumes:
      - ./gitea:/data
    depends_on:
      db: {condition: service_healthy}
    healthcheck:
      test: wget -q -O /dev/null http://gitea:3000/api/healthz
      start_period: 5m
      start_interval: 1s

  db:
    image: postgres:17
    restart: always
    shm_size: 128mb
    environment:
      POSTGRES_PASSWORD: postgres
    volumes:
      - ./pgdata:/var/lib/postgresql/data
      - ./init.sql:/docker-entrypoint-initdb.d/init.sql
    healthcheck:
      test: pg_isready -q -t 20 -h 127.0.0.1 -U postgres
      start_period: 5m
      start_interval: 1s

  prometheus:
    image: prom/prometheus:latest
    volumes:
      - ./prometheus:/etc/prometheus
      - ./metrics:/prometheus

networks:
  default:
    driver: bridge
