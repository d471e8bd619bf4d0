# A job with a schedule does not run with the deployment, but when it is forced.
. "$(dirname "$0")/../helpers.sh"

{
    echo "services:"
    service report "  mode: replicated-job" "  labels: {shoal.schedule: '30 3 29 2 *', shoal.time_limit: 30m}" \
        "image: busybox" "command: [echo, report]" | grep -v _config
} >compose.yaml
deploy
prints "" shoal service ps -q "${STACK}_report"
shoal service update --force "${STACK}_report"
soon prints report shoal service logs --raw "${STACK}_report"
