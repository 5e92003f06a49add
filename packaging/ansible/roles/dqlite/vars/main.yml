---
# Values that follow from the inventory, and from what tasks/survey.yml has found.

# The variables that an inventory may set.
dqlite_settings: "{{ (lookup('file', role_path ~ '/meta/argument_specs.yml') | from_yaml).argument_specs.survey.options | list }}"

# A relative path starts at the inventory.
dqlite_secrets_path: "{{ [inventory_dir, dqlite_secrets | expanduser] | path_join | realpath }}"
dqlite_packages_path: "{{ [inventory_dir, dqlite_packages | expanduser] | path_join | realpath }}"
dqlite_client_env_path: "{{ [inventory_dir, dqlite_client_env | expanduser] | path_join }}"

# The records of all machines, and the addresses of the nodes that stay and of those that are removed.
dqlite_machines: "{{ groups.dqlite | map('extract', hostvars, 'dqlite_machine') | list }}"
dqlite_nodes: "{{ dqlite_machines | selectattr('is_node') | rejectattr('is_removed') | list }}"
dqlite_servers: "{{ dqlite_nodes | map(attribute='address') | sort | join(',') }}"
dqlite_leaving: "{{ dqlite_machines | selectattr('is_node') | selectattr('is_removed') | map(attribute='address') | list }}"
dqlite_staying: "{{ dqlite_machines | rejectattr('is_removed') | map(attribute='name') | list }}"
# Whether any node has the data of a cluster.
dqlite_cluster_exists: "{{ dqlite_machines | selectattr('is_node') | selectattr('has_data') | list | length > 0 }}"
# Its id, and those that it had before forced recoveries.
dqlite_cluster_ids: "{{ dqlite_nodes | map(attribute='cluster_ids') | flatten | unique | list }}"

# The record of the cluster to which the secrets belong. tasks/owner_checks.yml explains it.
dqlite_owner_path: "{{ dqlite_secrets_path }}/owner.json"
dqlite_owner: "{{ lookup('file', dqlite_owner_path) | from_json if dqlite_owner_path is file else {} }}"

# The files that decide who has access to the nodes. tasks/record.yml explains the record of their checksums.
dqlite_access_files: [cluster.rights, cluster.crt]
dqlite_record_path: "{{ dqlite_secrets_path }}/installed-checksums"
dqlite_own_checksums: >-
  {{ dqlite_access_stats.results | map(attribute='stat') | selectattr('exists')
     | map(attribute='checksum') | list }}

# The environment of dqlite on the operator's machine.
dqlite_operator:
  DQLITE_CLUSTER_NAME: ""
  DQLITE_SERVERS: "{{ dqlite_servers }}"
  DQLITE_CERT: "{{ dqlite_secrets_path }}/cluster.crt"
  DQLITE_KEY: "{{ dqlite_secrets_path }}/cluster.key"

# The applications that are not removed.
dqlite_apps: "{{ dqlite_applications | dqlite_read_applications }}"
dqlite_application_names: "{{ dqlite_apps | map(attribute='name') | list }}"
# The application with the name in the loop variable dqlite_name. Loops use names, because Ansible prints them.
dqlite_app: "{{ dqlite_apps | selectattr('name', 'eq', dqlite_name) | first }}"
dqlite_app_unit: dqlite-app-{{ dqlite_name }}.service
dqlite_mount_unit: dqlite-mount@{{ dqlite_name }}.service
dqlite_script: /etc/dqlite/applications/{{ dqlite_name }}
dqlite_health_script: /etc/dqlite/applications/request-health.py
dqlite_service: "{{ dqlite_app.service | dqlite_split_service }}"
dqlite_run_options: >-
  --lock-for {{ ([dqlite_app.file] + ['--local='] | product(dqlite_app.local) | map('join') | list)
                | map('dqlite_unit_word') | join(' ') }}
# What the survey has found at its path.
dqlite_path: "{{ dqlite_machine.applications[dqlite_name] }}"
dqlite_own_applications: >-
  {{ dqlite_apps | selectattr('machines', 'contains', inventory_hostname) | map(attribute='name') | list
     if inventory_hostname in dqlite_staying else [] }}
dqlite_own_units: "{{ ['dqlite-app-'] | product(dqlite_own_applications, ['.service']) | map('join') | list }}"
dqlite_secret_names: >-
  {{ ['cluster.rights', 'backup-key.txt']
     + (['cluster', 'backup'] + dqlite_application_names) | product(['.crt', '.key']) | map('join') | list }}
# With --check, the secrets that a real run would create are missing, and cannot be copied.
dqlite_pending_secrets: "{{ dqlite_secret_names | difference(dqlite_known_secrets) if ansible_check_mode else [] }}"
# The backup's place as `dqlite status` names it, but without the server of a bucket.
dqlite_backup_location: >-
  {{ dqlite_backup.place.rstrip('/') if dqlite_backup.place.startswith('s3://')
     else hostvars[dqlite_backup.machine].dqlite_machine.backup_location }}
dqlite_s3_credentials: |
  [default]
  aws_access_key_id = {{ dqlite_backup.access_key_id }}
  aws_secret_access_key = {{ dqlite_backup.secret_access_key }}

# The checks of dqlite status that the timer and the last step make. An application with one machine cannot fail over.
dqlite_checks:
  DQLITE_REQUIRE_HOLDER: "{{ dqlite_application_names | join(',') }}"
  DQLITE_REQUIRE_STANDBY: >-
    {{ dqlite_apps | map(attribute='machines') | map('unique') | map('length')
       | zip(dqlite_application_names) | selectattr(0, 'gt', 1) | map('last') | join(',') }}
  DQLITE_MAX_BACKUP_AGE: 5m
# A second backup that has stopped, while the role's own is recent, is shown but does not fail the run.
dqlite_has_only_late_backups: >-
  {{ dqlite_status.findings | default([]) | selectattr('severity', 'eq', 'problem') | map(attribute='code')
     | unique | list == ['backup_late']
     and dqlite_own_place in dqlite_backup_places | map('first') | list
     and [dqlite_own_place, true] not in dqlite_backup_places }}
# Each backup of each database as [place, whether it is late]. Status names a bucket with its server, as in s3://b@host.
dqlite_backup_places: >-
  {% set found = [] -%}
  {% for each in dqlite_status.continuous_backups -%}
  {% set _ = found.append([each.location | regex_replace('@[^/]*', ''), each.age_ms > 300000]) -%}
  {% endfor -%}
  {{ found }}
dqlite_own_place: "{{ dqlite_backup_location | regex_replace('@[^/]*', '') }}"
