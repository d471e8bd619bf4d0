# Compose's habits: the project's name, a service's health, a signal, and a restart with a dependency.
. "$(dirname "$0")/../helpers.sh"

{
    echo "name: $STACK"
    echo "services:"
    service db "image: busybox" "healthcheck: {test: 'true', interval: 1s}" \
        "command: [sh, -c, 'trap \"echo reloaded >/signal\" HUP; while :; do sleep 0.2; done']"
    idle app "depends_on: {db: {condition: service_healthy, restart: true}}"
} >compose.yaml
task() { shoal service ps -q --filter desired-state=running "${STACK}_$1"; }
shoal stack config --quiet
shoal stack up --resolve-image never --wait --wait-timeout 120 --quiet-pull --no-color
shoal stack ps --all
shoal stack logs --no-color --no-log-prefix
prints healthy shoal stack ps --format '{{.Health}}' "$STACK" db
prints hello shoal stack run --rm --no-deps "$STACK" app echo hello

shoal stack kill -s HUP "$STACK" db
soon prints reloaded inside db 'cat /signal'

before=$(task app)
shoal stack restart --no-deps "$STACK" db
prints "$before" task app
shoal stack restart "$STACK" db
[ "$(task app)" != "$before" ] || fail "app has not restarted with db"
