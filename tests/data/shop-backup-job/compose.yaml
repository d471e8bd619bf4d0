# Adds a backup job of the user's own (label shoal.backup.by) to examples/shop.
services:
  db:
    configs:
      - source: db_init
        target: /docker-entrypoint-initdb.d/init.sh
    deploy:
      labels:
        shoal.backup: 30 3 * * *
        shoal.backup.by: backup

  # Has no tasks of its own. It describes the jobs that back up and restore `db`.
  backup:
    image: postgres:17
    command: sh /backup.sh save
    environment:
      PGHOST: db
      PGUSER: shop
    configs:
      - source: db_backup
        target: /backup.sh
    secrets: [db_password]
    volumes:
      - ${BACKUP_DIR}:/backups
    networks: [back]
    deploy:
      mode: replicated-job
      replicas: 0
      labels:
        shoal.backup.restore: sh /backup.sh restore

configs:
  db_init:
    file: ../../tests/data/shop-backup-job/init.sh
  db_backup:
    file: ../../tests/data/shop-backup-job/backup.sh
