# A sidecar answers at the port of its owner, and follows it through an update and a crash.
. "$(dirname "$0")/../helpers.sh"

release() {
    echo "services:"
    idle vpn "ports: ['$PORT:8001']" "environment: {RELEASE: '$1'}"
    service app "image: busybox" "network_mode: service:vpn" \
        "command: [sh, -ec, 'echo app >/name; exec httpd -f -p 8001 -h /']"
    idle client
}
fetch() { inside "$1" "timeout 5 wget -qO- http://$2:8001/name"; }
task() { shoal service ps -q --filter desired-state=running "${STACK}_$1"; }
is_replaced() { [ -n "$(task "$1")" ] && [ "$(task "$1")" != "$2" ]; }
release 1 >compose.yaml
deploy
serves /name app
prints app fetch vpn 127.0.0.1
soon prints app fetch client vpn
soon prints app fetch client app

release 2 >compose.yaml
deploy
serves /name app
prints app fetch vpn 127.0.0.1

before=$(task app)
shoal stack kill "$STACK" vpn
soon is_replaced app "$before"
serves /name app
