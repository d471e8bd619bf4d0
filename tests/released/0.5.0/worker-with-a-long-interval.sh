# A worker without a port does not wait a whole `interval` for its first health check.
. "$(dirname "$0")/../helpers.sh"

{
    echo "services:"
    idle worker "healthcheck: {test: 'true', interval: 15m}"
    idle writer "healthcheck: {test: 'true', interval: 15m}" "volumes: [spool:/spool]"
    echo "volumes: {spool: {}}"
} >compose.yaml
deploy --timeout 60s
