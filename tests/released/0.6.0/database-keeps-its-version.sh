# A major version of PostgreSQL that cannot read the volume is refused, and the old one keeps running.
. "$(dirname "$0")/../helpers.sh"

image=$REGISTRY/$STACK/postgres
database() {
    echo "services:"
    service db "image: $image:$1" "ports: ['$PORT:80']" "volumes: [data:/var/lib/postgresql/data]"
    echo "volumes: {data: {}}"
}
version() { visit / | cut -d ' ' -f 3; }
shoal tag web:1 "$image:16"
shoal tag web:2 "$image:17"
shoal push "$image:16"
shoal push "$image:17"
database 16 >compose.yaml
deploy
database 17 >compose.yaml
exits 1 deploy
soon prints 1 version
