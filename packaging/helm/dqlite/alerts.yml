# Alert rules for Prometheus: add this file to rule_files. They assume one job for each cluster.
groups:
  - name: dqlite
    rules:
      - alert: DqliteNodeDown
        expr: up == 0 and on (job, instance) last_over_time(dqlite_info[7d])
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not answer."
          description: "Start the node. Stop no other one until dqlite status finds no problem."

      # A node that leaves service discovery has no series "up" any more. The rule compares numbers, because a
      # pod returns with another address. If only spares answer, whose lists of nodes may be old, it expects
      # as many nodes as in the last day.
      - alert: DqliteNodeMissing
        expr: |
          (
            max by (job) (
              count by (job, instance) (dqlite_server_role) unless on (job, instance) dqlite_role{role="spare"}
            )
            or max_over_time(count by (job) (dqlite_info)[1d:1m])
          )
          - count by (job) (up and on (job, instance) last_over_time(dqlite_info[7d])) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus does not find {{ $value }} of the nodes of {{ $labels.job }}."
          description: "dqlite status names those that do not answer. If all do, check --metrics and service discovery."

      - alert: DqliteClusterDown
        expr: |
          group by (job) (last_over_time(dqlite_info[7d])) unless on (job) dqlite_info
          or absent_over_time(dqlite_info[7d])
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "No node of {{ or $labels.job `any cluster` }} sends metrics."
          description: "Start the nodes. If dqlite status reaches them, check --metrics and service discovery."

      - alert: DqliteNoLeader
        expr: dqlite_info unless on (job, instance) dqlite_leader
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} knows no leader."
          description: "dqlite status says why."

      - alert: DqliteNodeFault
        expr: dqlite_fault == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has stopped working."
          description: "Read the reason at /healthz or in its log, then restart the node."

      - alert: DqliteDiskFull
        expr: dqlite_disk_full == 1
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full."
          description: "Free some space. The node then continues by itself."

      # A large transaction can take the free memory for a moment.
      - alert: DqliteMemoryShort
        expr: dqlite_memory_short == 1
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The databases have nearly outgrown the memory of {{ $labels.instance }}."
          description: "Provide more memory, turn on disk mode, or delete data. dqlite status shows the limit."

      - alert: DqliteLostCommits
        expr: dqlite_lost_commits == 1
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} keeps commits that a leader lacked."
          description: "Acknowledged writes may be lost. See 'Lost commits' in guide/recovery.md."

      - alert: DqliteReplicasDiffer
        expr: max by (job) (dqlite_replicas_differ) == 1
        labels: {severity: critical}
        annotations:
          summary: "The nodes of {{ $labels.job }} have different data."
          description: "dqlite status names the database and the node, and says what to do."

      - alert: DqliteFilesDamaged
        expr: dqlite_damaged_files > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has found damaged files within the last day."
          description: "Check its disk. dqlite status says whether the node has replaced them."

      - alert: DqliteDatabaseDamaged
        expr: dqlite_database_damaged == 1
        labels: {severity: critical}
        annotations:
          summary: "A page of {{ $labels.name }} has changed in the memory of {{ $labels.instance }}."
          description: "Restart the node, which loads the database from its disk. Check the memory of the machine."

      - alert: DqliteNodeNotReady
        expr: dqlite_not_ready == 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The cluster cannot count on {{ $labels.instance }}."
          description: "/readyz says why. Stop no other node."

      # Role management needs a moment to spread the voters again after a restart or an outage.
      - alert: DqliteQuorumInOneDomain
        expr: max by (job) (dqlite_quorum_in_one_domain) == 1
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "One failure domain holds the quorum of {{ $labels.job }}: the loss of that domain would stop it."
          description: "dqlite status names the domain. Spread the voters over at least three failure domains."

      - alert: DqliteServerLags
        expr: dqlite_server_lag_seconds > 60 unless on (job, instance, id) dqlite_server_role{role="spare"}
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.address }} lacks the commits of the last {{ $value | humanizeDuration }}."
          description: "Check its process, its disk and the network."

      - alert: DqliteFrequentElections
        expr: changes(dqlite_term[30m]) > 5
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has seen {{ $value }} elections in 30 minutes."
          description: "dqlite status --table events shows them. Check disks, load and network of the voters."

      - alert: DqliteWritesBlocked
        expr: dqlite_blocker_seconds > 15
        labels: {severity: warning}
        annotations:
          summary: "A transaction has blocked the writers of {{ $labels.database }} for {{ $value | humanizeDuration }}."
          description: "dqlite status names its client. To roll it back: dqlite end-transaction {{ $labels.transaction_id }}"

      # Also fires for a database without any backup, once it is 26 hours old. A node forgets copies to
      # files when it stops, so the rule looks at all that any node has said in that time.
      - alert: DqliteBackupTooOld
        expr: |
          group by (job, name) (dqlite_database_size_bytes)
          and on (job, name) last_over_time(dqlite_database_size_bytes[1h] offset 26h)
          unless on (job, name)
            max_over_time((time() - dqlite_database_backup_age_seconds)[26h:1m]) > time() - 26 * 3600
        labels: {severity: warning}
        annotations:
          summary: "A backup of {{ $labels.name }} is missing, or more than 26 hours old."
          description: "dqlite status names the backup, and says how to retire it if you have stopped it for good."

      # The next six alerts need dqlite-status.timer and the textfile collector of node_exporter. A failover
      # of the application or of the leader is over before one of them fires.
      - alert: DqliteApplicationDown
        expr: dqlite_check_lock_held == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "Nobody holds the lock of {{ $labels.database }}, so its application is not running."
          description: "Read the log of its dqlite run on each machine."

      - alert: DqliteApplicationFailing
        expr: dqlite_check_application_working == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: "The application of {{ $labels.database }} keeps failing, or has not opened its database."
          description: "dqlite status names the last failure. Read the log of its dqlite run on each machine."

      - alert: DqliteNoStandby
        expr: dqlite_check_standbys == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "No checked instance waits for the lock of {{ $labels.database }}."
          description: "The application would not survive its machine. The log of the other instance's dqlite run says why."

      - alert: DqliteBackupStopped
        expr: dqlite_check_backup_recent == 0
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: "A backup of {{ $labels.database }} is missing or late."
          description: "dqlite status names the backup, and says how to retire it if you have stopped it for good."

      - alert: DqliteChecksFailing
        expr: time() - dqlite_check_timestamp_seconds > 180 or dqlite_check_complete == 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not check applications and backups any more."
          description: "Check dqlite-status.timer there, and run dqlite status."

      # Without this rule, a stopped node_exporter would silence the alerts above. The first line works with any
      # name of the job, and the second lasts beyond a day.
      - alert: DqliteChecksMissing
        expr: |
          group by (job, instance) (last_over_time(dqlite_check_complete[1d]) unless dqlite_check_complete)
          or group by (job, instance) (up{job="dqlite-machines"} unless on (job) dqlite_check_complete)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The results of the checks on {{ $labels.instance }} have vanished."
          description: "Check that node_exporter runs there, and that it finds the file of dqlite-status.timer."

      - alert: DqliteCertificateExpires
        expr: dqlite_certificate_remaining_seconds < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The certificate of {{ $labels.instance }} expires in {{ $value | humanizeDuration }}."
          description: "Replace it as tls.md describes. A running node reads the new files."

      - alert: DqliteUnusableFile
        expr: dqlite_unusable_file == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot use its changed certificate, key or file of rights."
          description: "dqlite status names the mistake. Correct it before the node restarts."

      - alert: DqliteRightsDiffer
        expr: count by (job) (group by (job, rights_digest, allow_digest) (dqlite_rights)) > 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The nodes of {{ $labels.job }} give clients different rights."
          description: "dqlite status names them. Give all the same file of rights and the same --allow."

      - alert: DqliteRightsProblem
        expr: dqlite_rights_problem == 1
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A revocation has no effect on {{ $labels.instance }}, or its file of rights is missing."
          description: "dqlite status names the line or the file."

      # Clients come and go, so this ends an hour after the last connection with the old certificate.
      - alert: DqliteClientCertificateExpires
        expr: min by (job, certificate) (min_over_time(dqlite_client_certificate_remaining_seconds[1h])) < 14 * 86400
        labels: {severity: warning}
        annotations:
          summary: "The client certificate {{ $labels.certificate }} expires in {{ $value | humanizeDuration }}."
          description: "Make a new one with dqlite certificate client."
