# A release that answers with 500 fails and is rolled back. A login or a maintenance page is no failure.
. "$(dirname "$0")/../helpers.sh"

release() {
    printf 'HTTP/1.0 %s Status\r\n%bContent-Length: 0\r\n\r\n' "$1" "${2:-}" >response
    deploy --rollback-on-failure
}
cat >answer <<'END'
while read -r line && [ ${#line} -gt 1 ]; do :; done
cat /response
END
{
    echo "services:"
    service app "  labels: {shoal.route: '$STACK.test:8001'}" "image: busybox" \
        "volumes: [./response:/response:ro, ./answer:/answer:ro]" "command: [nc, -ll, -p, '8001', -e, sh, /answer]"
} >compose.yaml
visitors_get() { soon prints "$1" status -H "Host: $STACK.test" "http://$NODE/"; }
release 200
exits 1 release 500
visitors_get 200
release 401
visitors_get 401
release 503 'Retry-After: 600\r\n'
visitors_get 503
