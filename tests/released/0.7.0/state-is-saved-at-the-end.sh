# A routed application loads its state at the start, and saves it to its image's VOLUME only when it stops.
. "$(dirname "$0")/../helpers.sh"

printf 'FROM busybox\nCOPY server /\nVOLUME /data\nCMD ["sh", "/server"]\n' >Dockerfile
cat >server <<'END'
cp /data/orders /tmp/orders
trap 'cp /tmp/orders /data/orders; exit' TERM
httpd -f -p 8001 -h / &
wait
END
{
    echo "services:"
    service app "  labels: {shoal.route: '$STACK.test:8001'}" "build: ." 'environment: {RUN: "${RUN}"}'
} | grep -v stop_signal: >compose.yaml
RUN=1 deploy
inside app 'echo first >/tmp/orders'
RUN=2 deploy
soon prints first curl -fsS -m 10 -H "Host: $STACK.test" "http://$NODE/tmp/orders"
