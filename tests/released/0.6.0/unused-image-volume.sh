# A release that crashes leaves the site up, although the image has a VOLUME, to which nothing writes.
. "$(dirname "$0")/../helpers.sh"

printf 'FROM busybox\nVOLUME /data\n' >Dockerfile
site() {
    echo "services:"
    service app "  labels: {shoal.route: '$STACK.test:8001'}" "build: ." "command: [httpd, -f, -p, '8001', -h, $1]"
}
site /etc >compose.yaml
deploy
site /missing >compose.yaml
exits 1 deploy
prints 200 status -H "Host: $STACK.test" "http://$NODE/passwd"
