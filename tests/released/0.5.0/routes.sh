# Routes by host name and path, with a redirect and a password.
. "$(dirname "$0")/../helpers.sh"

echo team:a-long-password | shoal secret create "$STACK-login" -
{
    echo "services:"
    service web "  labels: {shoal.route: '$STACK.test:80', shoal.route.redirect: www.$STACK.test}" "image: web:1"
    service api "  labels:" "    shoal.route: $STACK.test/api:80" "    shoal.route.strip: 'on'" \
        "    shoal.route.password: $STACK-login" "image: web:2"
} >compose.yaml
deploy
version() { curl -fsS -m 10 -H "Host: $STACK.test" "$@" | cut -d ' ' -f 3; }
soon prints 1 version "http://$NODE/"
soon prints 2 version -u team:a-long-password "http://$NODE/api/"
prints 401 status -H "Host: $STACK.test" "http://$NODE/api/"
prints 308 status -H "Host: www.$STACK.test" "http://$NODE/"
