services:
  job:
    build: {context: ../.., dockerfile: examples/Dockerfile}
    # The time limit keeps a fetch that hangs from blocking all later runs.
    command: timeout 1800 sh /follow.sh
    configs:
      - {source: script, target: /follow.sh}
    volumes:
      - state:/state
    environment:
      SHOAL_HOST: unix:///var/run/docker.sock
      REPOSITORY: ${REPOSITORY:?give the URL of the repository}
      BRANCH: ${BRANCH:-main}
      FILE: ${FILE:-compose.yaml}
      STACK: ${STACK:?name the stack to deploy}
    deploy:
      mode: replicated-job
      restart_policy: {condition: none}
      labels:
        shoal.schedule: ${SCHEDULE:-*/5 * * * *}
        shoal.api: deploy
        shoal.api.stacks: ${STACK}
configs:
  script: {file: follow.sh}
volumes:
  state:
