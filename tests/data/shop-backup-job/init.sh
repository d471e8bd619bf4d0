# The image runs this once, when it finds the volume empty.
# It lets pg_basebackup connect from the backup job.
echo "host replication $POSTGRES_USER all scram-sha-256" >>"$PGDATA/pg_hba.conf"
