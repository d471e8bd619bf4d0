"""Implements `shoal stack reset-password`.

The scripts run in the database's container and read its variables, so no password leaves it.
"""

import itertools
import shlex
from typing import TYPE_CHECKING

import click

from cli.client.client import Client
from cli.client.errors import ApiError, CliError, ServicesNotReady
from cli.commands.services.service_create_update import scale
from cli.commands.services.service_exec import exec_in_service
from cli.commands.stacks.stack_exec import resolve_service
from cli.commands.stacks.stack_run import run_in_stack
from common.volumes.database_table import MYSQL, POSTGRESQL
from common.volumes.service_kind import ServiceKind, classify_json

if TYPE_CHECKING:
    from cli.client.api_types import Service

# Like the images' entrypoints, `value` takes the first of its variables, or the file in NAME_FILE.
_FUNCTIONS = r"""
fail() { echo "$1" >&2; exit 1; }
value() {
    for name; do
        eval "text=\${$name-} file=\${${name}_FILE-}"
        if [ -n "$text" ]; then printf %s "$text"; return; fi
        if [ -n "$file" ]; then cat "$file"; return; fi
    done
}
"""
_POSTGRESQL = r"""
user=$(value POSTGRES_USER)
export PGUSER="${user:-postgres}"
database=$(value POSTGRES_DB)
NEW_PASSWORD=$(value POSTGRES_PASSWORD)
[ -n "$NEW_PASSWORD" ] || fail "the service has no POSTGRES_PASSWORD"
export NEW_PASSWORD
tries=0
until pg_isready -q || [ $((tries += 1)) -gt 300 ]; do sleep 1; done
psql -Xqw -v ON_ERROR_STOP=1 -d "${database:-$PGUSER}" <<'SQL'
set log_statement = none;
set log_min_error_statement = panic;
\set password `printf %s "$NEW_PASSWORD"`
alter role current_user password :'password';
SQL
"""
# Nobody here knows the present password of root, so a server without accounts has to change it.
_MYSQL = r"""
quoted() { value "$@" | sed "s/[\\\\']/\\\\&/g"; }
root=$(quoted MARIADB_ROOT_PASSWORD MYSQL_ROOT_PASSWORD)
user=$(quoted MARIADB_USER MYSQL_USER)
password=$(quoted MARIADB_PASSWORD MYSQL_PASSWORD)
database=$(value MARIADB_DATABASE MYSQL_DATABASE)
[ -n "$root$password" ] || fail "the service has no MYSQL_ROOT_PASSWORD or MYSQL_PASSWORD"
server=$(command -v mariadbd || echo mysqld)
client=$(command -v mariadb || echo mysql)
directory=$(mktemp -d)
if [ "$(id -u)" = 0 ]; then chown mysql "$directory"; set -- "$@" --user=mysql; fi
"$server" "$@" --skip-grant-tables --skip-networking --socket="$directory/socket" \
    --pid-file="$directory/pid" >"$directory/log" 2>&1 &
pid=$!
trap 'kill $pid 2>/dev/null && wait $pid || true' EXIT
sql() {
    "$client" --no-defaults --default-character-set=utf8mb4 -u root -S "$directory/socket" "$@"
}
until sql -e 'select 1' >/dev/null 2>&1; do
    kill -0 $pid 2>/dev/null || fail "$(tail -n 20 "$directory/log")"
    sleep 1
done
{
    echo "set sql_mode = '', sql_log_bin = 0; flush privileges;"
    if [ -n "$user" ] && [ -n "$password" ]; then
        printf "alter user '%s'@'%%' identified by '%s';\n" "$user" "$password"
    fi
    for host in localhost "$(quoted MARIADB_ROOT_HOST MYSQL_ROOT_HOST)"; do
        [ -n "$root" ] || break
        printf "alter user if exists root@'%s' identified by '%s';\n" "${host:-%}" "$root"
    done
} | sql ${database:+"$database"} 2>"$directory/error" ||
    fail "$(grep ^ERROR "$directory/error")"
"""


@click.command("reset-password")
@click.argument("stack")
@click.argument("service")
@click.pass_context
def reset_password(ctx: click.Context, /, stack: str, service: str) -> None:
    """Give a database the passwords that its variables name.

    Use it after `shoal backup restore` or `node recover`, if the backup is of another stack, or
    from before a change of the password. It knows the variables of the official images of
    PostgreSQL, MySQL and MariaDB, also those that end in _FILE. Other accounts stay as they are.
    MySQL and MariaDB are stopped meanwhile.
    """
    client: Client = ctx.obj
    stored = client.get(f"/services/{resolve_service(client, stack, service)}")
    name = stored["Spec"]["Name"]
    # The label that turns a database's care off says nothing about its passwords.
    kind = classify_json(stored["Spec"] | {"Labels": {}}, stored.get("ImageEnv") or ())
    if kind.database == POSTGRESQL:
        command = ("sh", "-ec", _FUNCTIONS + _POSTGRESQL)
        code = ctx.invoke(exec_in_service, ref=name, command=command, env=(), user="", workdir="")
    elif kind.database == MYSQL:
        code = _reset_mysql(ctx, stack, stored, kind)
    else:
        raise CliError(f"{name} is not PostgreSQL, MySQL or MariaDB; use its own client")
    if code:
        raise CliError(
            f"the passwords of {name} were not reset. After a restore, its variables have to name "
            "the user and the database of the backup"
        )
    click.echo(f"{name} has the passwords of its variables.")


def _reset_mysql(ctx: click.Context, stack: str, service: "Service", kind: ServiceKind) -> int:
    """Run the script in place of the server, and return its exit code."""
    name = service["Spec"]["Name"]
    replicas = service["Spec"]["Mode"].get("Replicated", {}).get("Replicas")
    if replicas not in (0, 1):
        raise CliError(f"{name} has several servers; change the passwords with their client")
    if not kind.data_mounts:
        raise CliError(f"{name} has no named volume, so a stop would delete its data")
    container = service["Spec"]["TaskTemplate"]["ContainerSpec"]
    words = (*container.get("Command", ()), *container.get("Args", ()))
    options = itertools.dropwhile(lambda word: word == "--" or not word.startswith("--"), words)
    advice = f"To start {name} again: shoal service scale {name}={replicas}"
    try:
        ctx.invoke(scale, targets=(f"{name}=0",), quiet=True, detach=False)
        # By the name "mysqld", the leader knows that no other server may have these files.
        code = ctx.invoke(
            run_in_stack,
            no_tty=True,
            env=(),
            entrypoint=shlex.join(("sh", "-ec", _FUNCTIONS + _MYSQL)),
            stack=stack,
            service=name.removeprefix(f"{stack}_"),
            command=("mysqld", *options),
        )
    except (ApiError, ServicesNotReady):  # the script has not begun
        try:
            ctx.invoke(scale, targets=(f"{name}={replicas}",), quiet=True, detach=True)
        except CliError:
            click.echo(advice, err=True)
        raise
    except BaseException:  # the script's server may still have the files
        click.echo(advice, err=True)
        raise
    ctx.invoke(scale, targets=(f"{name}={replicas}",), quiet=True, detach=bool(code))
    return int(code)
