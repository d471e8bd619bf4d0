#!/bin/sh
# The only page of the web server and of the database.

answer() {
    printf 'Status: %s Page\r\nContent-Type: text/plain\r\n\r\n%s\n' "$1" "$2"
    exit
}

value=${QUERY_STRING#*=}
if [ "$DB" ]; then
    [ "$FAULT" = errors ] && answer 500
    case $QUERY_STRING in upload=*) echo "$value" >"/uploads/$value" || answer 507 ;; esac
    rows=$(timeout 10 wget -q -O - "http://$DB:8000/?$QUERY_STRING") || answer 500
    answer 200 "web $RELEASE;uploads $(ls /uploads);$rows"
fi
case $QUERY_STRING in
row=*) echo "$value" >"/data/$value" || answer 507 ;;
pause=on) touch /tmp/paused && answer 200 ;;
pause=off) rm /tmp/paused ;;
crash=*) echo $(($(date +%s) + value)) >/data/.down-until ;;
work=*) [ -e /tmp/paused ] || echo "$value $(date +%s)" >/dev/shm/worker ;;
esac
[ -e /tmp/paused ] && answer 503
answer 200 "rows $(ls /data);worker $(cat /dev/shm/worker 2>/dev/null)"
