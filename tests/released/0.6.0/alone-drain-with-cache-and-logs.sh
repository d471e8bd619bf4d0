# Replicas with a volume for logs are spread. One survives a drain, and so does a Redis with only its settings mounted.
. "$(dirname "$0")/../helpers.sh"

printf 'FROM busybox\nCOPY redis-server /bin/\nVOLUME /data\nCMD ["redis-server"]\n' >Dockerfile
printf '#!/bin/sh\nexec sleep 9999\n' >redis-server
chmod +x redis-server
echo 'save ""' >redis.conf
shoal build -t "$REGISTRY/$STACK/redis:7" .
shoal push "$REGISTRY/$STACK/redis:7"
{
    echo "services:"
    service cache "image: $REGISTRY/$STACK/redis:7" "command: [redis-server, /etc/redis.conf]" \
        "volumes: [./redis.conf:/etc/redis.conf:ro]"
    idle web "  replicas: 2" "volumes: [logs:/var/log/app]"
    echo "volumes: {logs: {}}"
} >compose.yaml
nodes() { shoal service ps --format '{{.Node}} {{.CurrentState}}' "${STACK}_$1" | sed -n 's/ Running.*//p' | sort -u | xargs; }
deploy
prints "m1 m2" nodes web

drained=$(nodes cache)
if [ "$drained" = m1 ]; then other=m2; else other=m1; fi
trap 'shoal node update --availability active "$drained"' EXIT
shoal node drain --wait "$drained"
soon prints "$other" nodes cache
soon prints "$other" nodes web
