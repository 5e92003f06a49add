---
# meta/argument_specs.yml describes these variables.
dqlite_cluster_name: ""
dqlite_secrets: ~/dqlite-certs{{ '-' if dqlite_cluster_name else '' }}{{ dqlite_cluster_name }}
dqlite_client_env: >-
  {{ lookup('env', 'XDG_CONFIG_HOME') | default('~/.config', true) }}/dqlite/{{ dqlite_cluster_name or 'client' }}.env
dqlite_new_cluster: false
dqlite_lost_cluster: false
dqlite_new_backup: false
dqlite_applications: []
dqlite_node_settings: {}
dqlite_address: "{{ ansible_host | default(inventory_hostname) }}"
dqlite_port: 9001
dqlite_removed: false
dqlite_wait_seconds: 120
