# Alert rules for Prometheus. All managers report the same figures of the cluster: hence `max by`.
groups:
  - name: shoal
    rules:
      - alert: ShoalReplicasMissing
        expr: max by (service, stack) (shoal_service_replicas_wanted - shoal_service_replicas_running) > 0
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} tasks of service {{ $labels.service }} do not run"
          description: "See why: shoal why {{ $labels.service }}"

      - alert: ShoalTasksFailing
        expr: max by (service) (increase(shoal_task_failures_total[15m])) > 5
        labels: {severity: warning}
        annotations:
          summary: "Tasks of service {{ $labels.service }} fail again and again"
          description: "See why: shoal why {{ $labels.service }}"

      - alert: ShoalUpdatePaused
        expr: max by (service, stack) (shoal_service_update{state=~".*paused"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "The update of service {{ $labels.service }} is paused after failures"
          description: "Correct the cause and update again, or go back: shoal service rollback {{ $labels.service }}"

      - alert: ShoalNodeDown
        expr: max(swarm_manager_nodes{state="down"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $value }} nodes are down"
          description: "See which: shoal node ls"

      - alert: ShoalManagerLost
        expr: max(shoal_managers{reachability="unreachable"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value }} managers cannot be reached"
          description: "More than half of the managers must be reachable to change anything: shoal node ls"

      - alert: ShoalNoLeader
        expr: absent(swarm_manager_leader == 1)
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The cluster has no leader"
          description: "Services run on, but nothing can be changed and failed tasks are not replaced"

      # A container that is killed before its first scrape shows no increase.
      - alert: ShoalContainerOutOfMemory
        expr: |
          increase(shoal_container_oom_kills_total[10m]) > 0
            or (shoal_container_oom_kills_total > 0 unless shoal_container_oom_kills_total offset 10m)
              and on (job, instance) up offset 10m == 1
        labels: {severity: warning}
        annotations:
          summary: "Container {{ $labels.container }} ran out of memory"
          description: "Raise its limit, or find out what uses the memory"

      - alert: ShoalDiskAlmostFull
        expr: shoal_disk_free_bytes / shoal_disk_size_bytes < 0.15
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is more than 85 % full"
          description: "See what uses it: shoal system df"

      - alert: ShoalMemoryAlmostFull
        expr: shoal_machine_memory_available_bytes / engine_daemon_engine_memory_bytes < 0.15
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has less than 15 % of its memory available"
          description: "See what uses it: shoal top"

      - alert: ShoalCertificateEnds
        expr: shoal_certificate_expires_timestamp_seconds - time() < 2 * 86400
        for: 1h
        labels: {severity: critical}
        annotations:
          summary: "The certificate of {{ $labels.instance }} ends in less than two days"
          description: "Nodes renew it by themselves much earlier; the daemon's log says why this one could not"

      - alert: ShoalRouteCertificateFails
        expr: max by (host) (shoal_route_certificate_failing) == 1
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: "The cluster cannot get or renew the certificate of {{ $labels.host }}"
          description: "See the reason: shoal why"

      - alert: ShoalRouteCertificateEnds
        expr: |
          max by (host) (shoal_route_certificate_expires_timestamp_seconds) - time()
            < max by (host) (shoal_route_certificate_expires_timestamp_seconds - shoal_route_certificate_starts_timestamp_seconds) / 6
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "The certificate of {{ $labels.host }} has less than a sixth of its lifetime left"
          description: "See why it was not renewed: shoal why"

      - alert: ShoalBackupTooOld
        expr: min(shoal_backup_age_seconds) > 2 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The newest backup of the cluster is more than two days old"
          description: "See the daemon's log on the managers, and docs/operations/recovery.md"

      - alert: ShoalBackupFails
        expr: max by (name) (shoal_backup_failing) == 1 or max by (name) (shoal_backup_check_failing) == 1
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "The last backup or check of {{ $labels.name }} has failed"
          description: "See the reason: shoal backup ls"

      # Raise the limit if your schedule is less than daily.
      - alert: ShoalBackupMissing
        expr: time() - max by (name) (shoal_backup_last_success_timestamp_seconds) > 2 * 86400
        for: 1h
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.name }} has no backup of the last two days"
          description: "See the reason: shoal backup ls"

      - alert: ShoalDaemonGone
        expr: up{job="shoal"} == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The daemon of {{ $labels.instance }} does not answer"
          description: "On that machine, see: systemctl status shoald"
