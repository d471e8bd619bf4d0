# Each script begins with this file. README.md says what the runner provides.
set -eux

fail() {
    echo "FAILED: $*" >&2
    exit 1
}

# exits CODE COMMAND...
exits() {
    wanted=$1
    shift
    code=0
    "$@" || code=$?
    [ "$code" = "$wanted" ] || fail "exit code $code instead of $wanted: $*"
}

# prints TEXT COMMAND...
prints() {
    wanted=$1
    shift
    found=$("$@")
    [ "$found" = "$wanted" ] || fail "'$found' instead of '$wanted': $*"
}

# soon COMMAND...: for what the nodes learn a moment after the leader
soon() {
    end=$(($(date +%s) + 30))
    until ("$@"); do
        [ "$(date +%s)" -lt "$end" ] || fail "not within 30 seconds: $*"
        sleep 0.5
    done
}

# json EXPRESSION: prints a Python expression of `it`, the first JSON value of standard input
json() {
    python3 -Ic "import json, sys; it, _ = json.JSONDecoder().raw_decode(sys.stdin.read()); print($1)"
}

deploy() { shoal stack deploy --resolve-image never "$@" "$STACK"; }

# inside SERVICE SCRIPT: as the application
inside() { shoal stack exec "$STACK" "$1" sh -ec "$2"; }

# services: the number of the stack's services
services() { shoal stack services --format '{{.Name}}' "$STACK" | wc -l; }

# service NAME [LINE...]: prints a service that is quick to update. Indented lines that come first belong to `deploy`.
service() {
    echo "  $1:"
    shift
    echo "    stop_signal: SIGKILL"
    echo "    deploy:"
    echo "      update_config: {monitor: ${MONITOR:-1ms}}"
    echo "      rollback_config: {monitor: 1ms}"
    for line; do echo "    $line"; done
}

# idle NAME [LINE...]: prints a service that does nothing
idle() {
    name=$1
    shift
    service "$name" "$@" "image: busybox" "command: [sleep, '9999']"
}

# app [LINE...]: prints a compose file. Its service `app` shows visitors all its files, and its
# variables as /tmp/env. It does not start if it has the file /conf.d/broken.
app() {
    echo "services:"
    service app "$@" "image: ${IMAGE:-busybox}" "ports: ['$PORT:8001']" \
        "command: [sh, -ec, 'test ! -e /conf.d/broken; env >/tmp/env; exec httpd -f -p 8001 -h /']"
}

visit() { curl -fsS -m 10 "http://$NODE:$PORT$1"; }

# status CURL_ARGUMENT...
status() { curl -s -m 10 -o /dev/null -w '%{http_code}' "$@"; }

# serves PATH TEXT
serves() { soon prints "$2" visit "$1"; }

# lacks PATH
lacks() { soon prints 404 status "http://$NODE:$PORT$1"; }

variable() { visit /tmp/env | sed -n "s/^$1=//p"; }

# runs_with NAME VALUE
runs_with() {
    soon visit /tmp/env
    soon prints "$2" variable "$1"
}

# commit: makes this directory a repository if it is none, and commits all that git does not ignore
commit() {
    git init -q
    git add -A
    git -c user.name=Ann -c user.email=ann@example.com commit -qm Change
}

# add_role NAME ROLE [OPTION...]: a login for this stack
add_role() {
    login=$1
    role=$2
    shift 2
    shoal access add "$STACK-$login" --role "$role" --stack "$STACK" "$@" --out "$HOME/$login"
    soon as "$login" shoal stack ls
}

# as NAME COMMAND...
as() (
    export DOCKER_HOST="tcp://$NODE:2376" DOCKER_TLS_VERIFY=1 DOCKER_CERT_PATH="$HOME/$1"
    shift
    "$@"
)
