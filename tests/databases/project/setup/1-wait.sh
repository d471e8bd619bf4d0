until test -e /tmp/go; do sleep 1; done
