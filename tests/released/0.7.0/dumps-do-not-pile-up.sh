# A stack with a plain Redis is removed and deployed again and again, which leaves at most one volume.
. "$(dirname "$0")/../helpers.sh"

printf 'FROM busybox\nCOPY redis-server /bin/\nVOLUME /data\nCMD ["redis-server"]\n' >Dockerfile
printf '#!/bin/sh\necho jobs >/data/dump.rdb\nexec sleep 9999\n' >redis-server
chmod +x redis-server
shoal build -t "$REGISTRY/library/redis:7-$STACK" .
shoal push "$REGISTRY/library/redis:7-$STACK"
{
    echo "services:"
    service cache "image: $REGISTRY/library/redis:7-$STACK"
} >compose.yaml
for round in first second; do
    deploy
    shoal stack rm "$STACK"
done
volumes=$(shoal volume ls --all-nodes --format '{{.Name}}')
[ "$(echo "$volumes" | grep -c "^${STACK}_")" -le 1 ] || fail "more than one volume stays: $volumes"
