# Back up, check, fetch a file, and restore on another node. The check does not wait for a worker's long `interval`.
. "$(dirname "$0")/../helpers.sh"

{
    app "volumes: [data:/data]"
    idle worker "volumes: [spool:/spool]" "healthcheck: {test: 'true', interval: 15m}"
    echo "volumes: {data: {}, spool: {}}"
} >compose.yaml
deploy --timeout 60s
inside app 'echo saved >/data/table'
inside worker 'echo job >/spool/queue'
shoal backup enable "$SHARED" --kit recovery.kit
trap 'shoal backup disable' EXIT
inside app 'echo later >/data/table'
timeout 120 shoal backup check "$STACK"
shoal backup cp "${STACK}_app:/data/table" .
prints saved cat table
shoal backup restore --to m2 "${STACK}_app"
serves /data/table saved
