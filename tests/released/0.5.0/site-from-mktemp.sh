# A server that gives up root can read a site from `mktemp -d`, which has the mode 700.
. "$(dirname "$0")/../helpers.sh"

mv "$(mktemp -d -p .)" site
echo page >site/index.html
{
    echo "services:"
    service app "image: busybox" "ports: ['$PORT:8001']" "volumes: [./site:/www:ro]" \
        "command: [su, -s, /bin/sh, -c, 'exec httpd -f -p 8001 -h /', nobody]"
} >compose.yaml
deploy
serves /www/index.html page
