---
# meta/argument_specs.yml describes these variables.
dqlite_secrets: ~/dqlite-certs
dqlite_client_env: "{{ lookup('env', 'XDG_CONFIG_HOME') | default('~/.config', true) }}/dqlite/client.env"
dqlite_new_cluster: false
dqlite_applications: []
dqlite_node_settings: {}
dqlite_address: "{{ ansible_host | default(inventory_hostname) }}"
dqlite_port: 9001
dqlite_removed: false
dqlite_wait_seconds: 120
