# The programs of all services, for busybox. The first argument chooses one.
# The database keeps each row as a file, and answers HTTP. Its image sets DATA, MAJOR and BUILD.
# Flags are in /dev/shm, which is empty after each start, also that of a container that has crashed.

say() { echo "$service ${BUILD:-1}/$SETTING $1" >/witness/journal; }
pause() { sleep "$1" & wait $!; }
be_slow() { [ ! -e "/witness/slow-$1" ] || pause "$(cat "/witness/slow-$1")"; }
# Adds the row $1, if there is one, and prints all rows.
query() { timeout 30 wget -qO- "http://db:5432/cgi-bin/query?$1" 2>/dev/null; }
await_database() { until query >/dev/null; do pause 1; done; }
# Leaves the journal beside the file, as a program does that keeps its database open.
sql() { sqlite3 /files/app.db '.dbconfig no_ckpt_on_close on' 'pragma journal_mode=wal' "$@"; }

# In hundredths of a second. It counts from before the container's start, so load cannot shorten it.
age() {
    read -r now _ </proc/uptime
    set -- $(cat /proc/1/stat)
    echo $((${now%.*}${now#*.} - ${22}))
}

database() {
    if [ "$(id -u)" = 0 ]; then
        say began
        mkdir -p "$DATA" && chown -R nobody "$DATA" && chmod 700 "$DATA" || exit
        exec su -s /bin/sh nobody -c 'exec sh /witness/program database'
    fi
    trap 'say interrupted; exit 143' TERM
    [ -e "$files/version" ] || set_up
    [ "$(cat "$files/version")" = "$MAJOR" ] || { say refuses-files; exit 1; }
    [ ! -e "$files/lock" ] || be_slow recovery
    read -r token </proc/sys/kernel/random/uuid
    echo "$token" >"$files/lock"
    trap shut_down TERM
    mkdir -p /tmp/www/cgi-bin
    cat >/tmp/www/cgi-bin/query <<END
#!/bin/sh
[ -z "\$QUERY_STRING" ] || : >"$files/rows/\$QUERY_STRING"
printf 'Content-Type: text/plain\r\n\r\n'
ls "$files/rows"
END
    chmod +x /tmp/www/cgi-bin/query
    rm -f /dev/shm/socket
    httpd -p 5432 -h /tmp/www && : >/dev/shm/ready && say ready
    pause 100000
}

# Like the official entry points, it marks the directory first, so half a setup is never repeated.
set_up() {
    mkdir -p "$files/rows"
    echo "$MAJOR" >"$files/version"
    : >/dev/shm/socket
    pause 1
    be_slow setup
    : >"$files/rows/schema"
}

shut_down() {
    [ "$(cat "$files/lock")" = "$token" ] || say shared-its-files
    rm -f "$files/lock"
    say stopped
    exit 0
}

# The temporary server on the socket has gone when the author of the check expects the first one.
check_database() {
    if [ -e /dev/shm/socket ] && [ "$(age)" -lt "$SOCKET_AGE" ]; then
        say checked-temporary-server
        return
    fi
    [ -e /dev/shm/ready ] && { [ -z "$NEEDS_SETUP" ] || [ -e "$files/rows/initiated" ]; }
}

serve() {
    trap '[ -z "$CLOSES" ] || sqlite3 /files/app.db "pragma wal_checkpoint"; say stopped; exit' TERM
    say began
    [ "$service" = worker ] || { httpd -p 8000 -h /tmp && : >/dev/shm/ready; }
    say ready
    pause 100000
}

# It refuses to go on after half a migration, as the tools for that do.
migrate() {
    trap 'say interrupted; exit 143' TERM
    say began
    [ "$1" = once ] || await_database
    rows=$(query) || { say found-no-database; exit 1; }
    case $rows in
    *"migrated-$SETTING"*) ;;
    *"migrating-$SETTING"*) say found-half-a-migration; exit 1 ;;
    *)
        query "migrating-$SETTING" && be_slow migration
        until query "migrated-$SETTING"; do pause 1; done
        ;;
    esac
    say completed
}

# Prints a line with the rows of each database, after adding the row $1.
visit() {
    rows=$(query "$1") || exit
    echo db $rows
    [ -d /files ] || return 0
    rows=$(sql 'create table if not exists t (name primary key)' \
        "insert or ignore into t values ('$1')" "select 'row:' || name from t" 2>&1) ||
        rows="row:error:$(echo $rows | tr ' ' -)"
    echo sqlite $(echo "$rows" | sed -n 's/^row://p')
}

files=$DATA${BY_HOST:+/node@$(hostname)}
service=$1
case $1 in
app | worker) serve ;;
migrate) migrate "$2" ;;
setup) trap 'exit 143' TERM; say began; until query initiated; do pause 1; done; say completed ;;
visit) visit "$2" ;;
check-app) [ -e /dev/shm/ready ] ;;
check-db) service=db; check_database ;;
*) service=db; database ;;
esac
