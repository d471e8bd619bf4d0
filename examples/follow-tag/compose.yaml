services:
  job:
    build: {context: ../.., dockerfile: examples/Dockerfile}
    # The time limit keeps an update that hangs from blocking all later runs.
    command: timeout 1800 shoal service refresh ${SERVICES:?name the services to update}
    environment:
      SHOAL_HOST: unix:///var/run/docker.sock
    deploy:
      mode: replicated-job
      restart_policy: {condition: none}
      labels:
        shoal.schedule: ${SCHEDULE:-*/15 * * * *}
        shoal.api: deploy
        shoal.api.stacks: ${STACK:?name the stack of these services}
