# The image runs this once, when it finds the volume empty.
psql -v ON_ERROR_STOP=1 -U "$POSTGRES_USER" -c '
    CREATE TABLE orders (
        id text PRIMARY KEY,
        item text NOT NULL,
        taken_at timestamptz NOT NULL DEFAULT now()
    )'
# Lets pg_basebackup connect from the backup job.
echo "host replication $POSTGRES_USER all scram-sha-256" >>"$PGDATA/pg_hba.conf"
