#!/bin/sh
# The web server, the database or the worker, as $1 says. stack.py sets the variables.

fail() {
    echo "$1" >&2
    exit 1
}

database() {
    httpd -p 8000 -h /www
    until [ "$(cat /data/.down-until 2>/dev/null || echo 0)" -gt "$(date +%s)" ]; do sleep 2; done
    fail "the database is damaged"
}

worker() {
    [ "$FAULT" = low-limit ] && { ONCE=1 eat-memory 16 || exit 137; }
    while :; do
        jobs=$(timeout 20 wget -q -O - "http://$DB:8000/?work=$RELEASE") ||
            { [ "$FRAGILE" ] && fail "no database"; }
        case $jobs:$FAULT:$FONT in
        *report*:late-crash:* | *report*:*:late-variable) fail "cannot make the report" ;;
        *:worker-crash:* | *:variable) fail "cannot start" ;;
        esac
        sleep 3
    done
}

web() {
    case $FAULT in crash | undone) fail "cannot start" ;; esac
    httpd -f -p 8000 -h /www
}

trap 'exit 0' TERM
"$1" &
wait $!
