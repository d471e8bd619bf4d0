"""A stack with a database, which the tests move from Docker Swarm."""

import json

# Notes each start with its secret, and if another one has the volume. It is slow to stop.
DB = (
    "cd /data; trap 'sleep 1; rmdir lock; exit' TERM; mkdir lock || echo twice >>starts; "
    "echo $$(cat /run/secrets/pw) >>starts; sleep 9999 & wait"
)
STACK = f"""
version: "3.9"
services:
  db:
    image: web:1
    entrypoint: [sh, -c, {json.dumps(DB)}]
    healthcheck: {{disable: true}}
    volumes: ["data:/data"]
    secrets: [pw]
    deploy: {{endpoint_mode: dnsrr, placement: {{constraints: [node.labels.disk==ssd]}}}}
volumes: {{data: }}
secrets: {{pw: {{external: true}}}}
"""
