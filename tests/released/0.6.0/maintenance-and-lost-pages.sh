# Maintenance shows a page with 503. A release that loses its front page fails, unless it has --no-compare.
. "$(dirname "$0")/../helpers.sh"

site() {
    echo "services:"
    service app "  labels: {shoal.route: '$STACK.test:8001'}" "image: busybox" "volumes: [./site:/www:ro]" \
        "command: [httpd, -f, -p, '8001', -h, $1]"
}
visitors_get() { soon prints "$1" status -H "Host: $STACK.test" "http://$NODE/"; }
mkdir site
echo page >site/index.html
site /www >compose.yaml
deploy
shoal route maintenance on "$STACK.test"
visitors_get 503
shoal route maintenance off "$STACK.test"
visitors_get 200
site /tmp >compose.yaml
exits 1 deploy --rollback-on-failure
visitors_get 200
deploy --no-compare
visitors_get 404
