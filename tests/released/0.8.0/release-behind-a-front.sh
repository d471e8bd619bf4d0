# A release that breaks the page of its front fails, and the old task serves on.
. "$(dirname "$0")/../helpers.sh"

cat >answer <<'END'
while read -r line && [ ${#line} -gt 1 ]; do :; done
printf 'HTTP/1.0 %s Status\r\nContent-Length: 2\r\n\r\n%s\n' "$STATUS" "$RELEASE"
END
release() {
    cat >compose.yaml <<END
services:
  app:
    image: busybox
    command: [nc, -ll, -p, '8001', -e, sh, /answer]
    environment: {RELEASE: '$1', STATUS: '$2'}
    volumes: [./answer:/answer:ro]
    stop_signal: SIGKILL
    deploy: {update_config: {order: start-first, monitor: 1ms}}
END
    service front "  labels: {shoal.route: '$STACK.test:8001'}" "image: busybox" "depends_on: [app]" \
        "command: [nc, -ll, -p, '8001', -e, nc, app, '8001']" >>compose.yaml
    deploy
}
page() { curl -fsS -m 10 -H "Host: $STACK.test" "http://$NODE/"; }
release 1 200
soon prints 1 page
release 2 200
soon prints 2 page
exits 1 release 3 500
soon prints 2 page
