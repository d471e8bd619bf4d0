# Backs up and restores the database. It asks the server for its files, because a plain copy of the
# volume would mix pages of different moments.
set -eu
umask 077
backups=/backups/$SHOAL_BACKUP_SERVICE

case $1 in
save)
    mkdir -p "$backups"
    version=$(date -u +%Y%m%dT%H%M%SZ)
    PGPASSWORD=$(cat /run/secrets/db_password) pg_basebackup --pgdata - --format tar \
        --wal-method fetch --checkpoint fast --no-manifest >"$backups/partial"
    # Only a complete backup gets a name that a restore looks for.
    sync "$backups/partial"
    mv "$backups/partial" "$backups/$version.tar"
    sync "$backups"
    echo "saved version $version"
    ;;
restore)
    file=$backups/$SHOAL_BACKUP_VERSION.tar
    if [ "$SHOAL_BACKUP_VERSION" = latest ]; then
        file=$(ls "$backups"/*.tar | tail -n 1)
    fi
    tar -xf "$file" -C /volumes/*
    sync -f /volumes/*
    echo "restored $file"
    ;;
esac
