# Only the named route asks for the password.
. "$(dirname "$0")/../helpers.sh"

echo team:a-long-password | shoal secret create "$STACK-login" -
{
    echo "services:"
    service web "  labels:" "    shoal.route: $STACK.test:80, admin=$STACK.test/admin:80" \
        "    shoal.route.admin.strip: 'on'" "    shoal.route.admin.password: $STACK-login" "image: web:1"
} >compose.yaml
deploy
soon prints 200 status -H "Host: $STACK.test" "http://$NODE/"
soon prints 200 status -H "Host: $STACK.test" -u team:a-long-password "http://$NODE/admin/"
prints 401 status -H "Host: $STACK.test" "http://$NODE/admin/"
