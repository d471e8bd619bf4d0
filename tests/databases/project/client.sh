# `client.sh add DATABASE NAME` stores an order, and waits for the acknowledgement.
# `client.sh list DATABASE` prints all orders.
set -eo pipefail

postgres() { psql postgresql://postgres:secret@postgres -Atqc "$1"; }
add_postgres() { postgres "insert into orders values ('$1')"; }
list_postgres() { postgres "table orders"; }

maria() { mariadb -h mariadb -u root -psecret -Ne "$1" shop; }
add_mariadb() { maria "insert into orders values ('$1')"; }
list_mariadb() { maria "select name from orders"; }

add_redis() { redis-cli -e -h redis rpush orders "$1" >/dev/null; }
list_redis() { redis-cli -e -h redis lrange orders 0 -1; }

# Send the STOMP frames $1, and print the answers up to the line $2.
stomp() {
    answers=$(mktemp)
    {
        printf "CONNECT\nlogin:shop\npasscode:secret\n\n\0$1"
        timeout 60 sh -c "until grep -q '$2' $answers; do sleep 0.2; done"
    } | nc rabbitmq 61613 >"$answers"
    tr -d '\0' <"$answers"
}
queue='destination:/queue/orders'
add_rabbitmq() { stomp "SEND\n$queue\npersistent:true\nreceipt:1\n\norder $1\n\0" ^RECEIPT >/dev/null; }
# Messages that are not acknowledged stay in the queue. A mark shows where it ends.
list_rabbitmq() {
    mark=mark-$(cat /proc/sys/kernel/random/uuid)
    stomp "SEND\n$queue\n\n$mark\n\0SUBSCRIBE\n$queue\nack:client\n\n\0" "$mark" | sed -n 's/^order //p'
}

"$1_$2" "$3"
