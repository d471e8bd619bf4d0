# A database that has not been healthy yet is not stopped, and not replaced without a yes.
. "$(dirname "$0")/../helpers.sh"

database() {
    app "  labels: {shoal.stateful: 'on'}" "environment: {RELEASE: '$1'}" "volumes: [data:/data]" \
        "healthcheck: {test: 'test -e /tmp/ready', interval: 1s, retries: 1}"
    echo "volumes: {data: {}}"
}
database 1 >compose.yaml
exits 1 deploy
task=$(shoal service ps -q "${STACK}_app")
database 2 >compose.yaml
exits 1 deploy
prints "$task" shoal service ps -q "${STACK}_app"
inside app 'touch /tmp/ready'
runs_with RELEASE 1
