# A server that refuses to start beside a PID file comes back after a crash and in a release, with its code in a VOLUME.
. "$(dirname "$0")/../helpers.sh"

printf 'FROM busybox\nCOPY index.php server /app/\nVOLUME /app\n' >Dockerfile
printf 'test ! -e /app/server.pid\necho $$ >/app/server.pid\nhttpd -f -p 8001 -h /\n' >server
{
    echo "services:"
    service app "build: ." "ports: ['$PORT:8001']" "command: [sh, -e, /app/server]"
} >compose.yaml
echo 1 >index.php
deploy
serves /app/index.php 1
inside app 'touch /tmp/first; (sleep 1; killall -9 httpd) >/dev/null 2>&1 &'
lacks /tmp/first
serves /app/index.php 1
echo 2 >index.php
deploy --rollback-on-failure
serves /app/index.php 2
