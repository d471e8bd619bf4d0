# A service without a compose file: create, scale, update, roll back, remove.
. "$(dirname "$0")/../helpers.sh"

version() { visit / | cut -d ' ' -f 3; }
shoal service create --no-resolve-image --name "$STACK" -p "$PORT:80" \
    --update-monitor 1ms --rollback-monitor 1ms web:1
shoal service scale "$STACK=2"
prints 2/2 shoal service ls --filter "name=$STACK" --format '{{.Replicas}}'
shoal service update --no-resolve-image --dry-run --image web:2 "$STACK"
soon prints 1 version
shoal service update --no-resolve-image --image web:2 "$STACK"
soon prints 2 version
shoal service rollback "$STACK"
soon prints 1 version
exits 2 shoal service scale --no-such-flag "$STACK=1"
shoal service rm "$STACK"
exits 1 shoal service inspect "$STACK"
