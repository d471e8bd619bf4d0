# A teardown waits one grace period and a little more, although three services in a chain ignore SIGTERM.
. "$(dirname "$0")/../helpers.sh"

slow() {
    name=$1
    shift
    idle "$name" "  placement: {constraints: [node.role==manager]}" "stop_grace_period: 4s" "$@" | grep -v stop_signal:
}
{
    echo "services:"
    slow web "depends_on: [api]"
    slow api "depends_on: [db]"
    slow db "volumes: [data:/data]"
    echo "volumes: {data: {}}"
} >compose.yaml
deploy
shoal stack rm "$STACK"
sleep 8
shoal volume rm "${STACK}_data"
