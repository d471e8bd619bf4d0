#!/bin/sh
# Answers all requests of one connection. The web server of busybox closes it after the first.

blank_line=$(printf '\r\n\r\n.')
blank_line=${blank_line%.}
export REQUEST_METHOD REQUEST_URI

respond() {
    case $REQUEST_URI in
    */) /www/cgi-bin/index.cgi ;;
    *) content=$(cat "/www$REQUEST_URI") && status=200 || status=404
        printf 'Status: %s File%s%s' $status "$blank_line" "${content:-missing}" ;;
    esac
}

while read -r REQUEST_METHOD REQUEST_URI _; do
    size=
    while read -r name value && [ "$value" ]; do
        [ "$name" = Content-Length: ] && size=${value%?}
    done
    [ "${size:-0}" = 0 ] || read -r -n "$size" _
    response=$(respond </dev/null 2>/dev/null)
    head=${response%%"$blank_line"*}
    body=${response#*"$blank_line"}
    printf 'HTTP/1.1 %s\r\nContent-Length: %d\r\n\r\n%s' "${head#Status: }" ${#body} "$body"
done
