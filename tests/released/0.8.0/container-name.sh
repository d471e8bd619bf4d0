# A `container_name` resolves on an external network, and stays with the stack that had it first.
. "$(dirname "$0")/../helpers.sh"

named() {
    echo "services:"
    service app "image: busybox" "container_name: $STACK-blog" "networks: [proxy]" \
        "command: [sh, -ec, 'echo $1 >/name; exec httpd -f -p 8001 -h /']"
    echo "networks: {proxy: {external: true, name: $STACK-proxy}}"
}
fetch() { shoal service exec "$STACK-client" timeout 5 wget -qO- "http://$STACK-blog:8001/name"; }
shoal network create --driver overlay "$STACK-proxy"
trap 'shoal service rm "$STACK-client"; shoal stack rm "$STACK-staging"' EXIT
shoal service create --no-resolve-image --name "$STACK-client" --network "$STACK-proxy" --stop-signal SIGKILL \
    --update-monitor 1ms busybox sleep 9999
named production >compose.yaml
deploy
soon prints production fetch
named staging >staging.yaml
shoal stack deploy --resolve-image never -f staging.yaml "$STACK-staging"
for _ in 1 2 3 4 5 6; do prints production fetch; done
