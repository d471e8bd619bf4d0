#!/bin/sh
# A web server or a worker that does $BEHAVIOUR after $DELAY. stack.py sets the variables.

read -r task </proc/sys/kernel/random/uuid # tasks with a volume share one host name

ask() {
    until echo "$STACK $RELEASE $task $1" | nc "$QUEUE" "$QUEUE_PORT"; do sleep 1; done
}

# Takes $1 hundredths of a second, or eight seconds. Less than a third of that is work, so that many
# can boot at a time. Each burst is 25 ms of CPU time: on a busy computer, the program waits for a
# CPU, as a real boot does.
use_cpu() {
    read -r began _ </proc/uptime
    now=$began
    while [ $((${now%.*}${now#*.} - ${began%.*}${began#*.})) -lt "${1:-800}" ]; do
        read -r before_ns _ </proc/self/schedstat
        used_ns=$before_ns
        while [ $((used_ns - before_ns)) -lt 25000000 ]; do
            read -r used_ns _ </proc/self/schedstat
        done
        usleep 60000
        read -r now _ </proc/uptime
    done
}

work() {
    [ "$BEHAVIOUR" = wrong-port ] && { nc "$QUEUE" $((QUEUE_PORT + 1)) </dev/null; exit 1; }
    until [ "$BEHAVIOUR" = hang ] && [ -e /tmp/changed ]; do
        touch /tmp/working # for the health check
        [ "$(ask take)" = job ] && ask finish
    done
    rm -f /tmp/working
    sleep 9999
}

serve() {
    [ "$KIND" = worker ] && work
    echo "release $RELEASE" | tee "/www$STYLESHEET" >"/www$SCRIPT"
    case $BEHAVIOUR in
    wrong-port) address=8001 ;;
    loopback) address=127.0.0.1:8000 ;;
    other-port | new-port) address=8002 ;;
    no-port) work ;;
    *) address=8000 ;;
    esac
    [ "$KIND" = internal ] && { work & }
    [ "$KIND" = php ] && ADDRESS=$address exec php-fpm -n -F -R -y /etc/php-fpm.conf
    # Each -l lets one more connection wait.
    [ "$KEEPS_CONNECTIONS" ] && exec nc -llllllllllllllll -p $address -e /bin/connection
    httpd -f -p $address -h /www
}

main() {
    starts=$(ask start)
    [ "$WORKS_FIRST" ] && { serve & }
    case $DELAY in
    cpu-boot) use_cpu ;;
    waiting-boot) use_cpu 400; sleep 15 ;;
    short-sleep) sleep 2 ;;
    sleep) sleep 12 ;;
    trigger) until [ "$(ask trigger)" = now ]; do :; done ;;
    esac
    touch /tmp/changed
    ask change
    case $BEHAVIOUR in
    crash) exit 1 ;;
    one-crash) [ "$starts" = 1 ] && exit 1 ;;
    busy) while :; do use_cpu; done & ;;
    daemonize) serve & exit 0 ;;
    esac
    [ "$WORKS_FIRST" ] || serve
    wait
}

trap 'exit 0' TERM
main &
wait $!
