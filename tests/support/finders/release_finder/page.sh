#!/bin/sh
# The CGI program for each path that ends with a slash.

answer() {
    printf 'Status: %s\r\nContent-Type: text/html\r\n%b\r\n' "$1 Page" "${2:+$2\r\n}"
    [ "$REQUEST_METHOD" = HEAD ] && exit
    echo "<link rel=stylesheet href=\"$STYLESHEET\"><script src=\"$SCRIPT\"></script>"
    echo "release $RELEASE"
    exit
}

seconds_since_first_request() {
    mkdir -p /tmp/first
    echo $(($(date +%s) - $(stat -c %Y /tmp/first)))
}

is_database_down() {
    [ "$(echo "$STACK $RELEASE page $DATABASE" | nc "$QUEUE" "$QUEUE_PORT")" = down ]
}

[ "$DATABASE" ] && is_database_down && answer 500
[ -e /tmp/changed ] || answer 200
case $BEHAVIOUR:$REQUEST_URI in
400:* | 403:* | 404:* | 500:*) [ "$REQUEST_METHOD" = HEAD ] || answer "$BEHAVIOUR" ;;
hang:*) sleep 999 ;;
broken-login:/ | redirect:/) answer 302 "Location: /login/" ;;
broken-login:* | broken-checkout:/pay/ | other-path:/) answer 500 ;;
login:*) [ "$HTTP_COOKIE" ] || answer 401 ;;
no-head:*) [ "$REQUEST_METHOD" = HEAD ] && answer 501 ;;
slow-first-page:*) [ "$(seconds_since_first_request)" -lt 5 ] && sleep 8 ;;
warm-up:*) [ "$(seconds_since_first_request)" -lt 8 ] && answer 503 ;;
maintenance:*) answer 503 "Retry-After: 600" ;;
esac
answer 200
