---
# Gives a node its packages, certificate and settings, and makes it run with them.

- name: Install dqlite on the node
  ansible.builtin.import_tasks: packages.yml

- name: Give the node its certificate
  ansible.builtin.copy:
    src: "{{ dqlite_secrets_path }}/{{ item }}"
    dest: /etc/dqlite/{{ item }}
    owner: root
    group: dqlite
    mode: "0640"
  loop: "{{ ['cluster.crt', 'cluster.key', 'cluster.rights'] | reject('in', dqlite_pending_secrets) | list }}"
  register: dqlite_node_secrets
  diff: false

- name: Write the node's settings
  ansible.builtin.template:
    src: variables.j2
    dest: /etc/default/dqlite
    mode: "0644"
    backup: true
  vars:
    dqlite_role_settings:
      DQLITE_CLUSTER: "{{ dqlite_servers }}"
      DQLITE_ADDRESS: "{{ dqlite_machine.address }}"
      DQLITE_FAILURE_DOMAIN: "{{ dqlite_zone }}"
      DQLITE_CERT: /etc/dqlite/cluster.crt
      DQLITE_KEY: /etc/dqlite/cluster.key
      # On Debian, a machine's own name resolves to a loopback address, which other machines cannot reach.
      DQLITE_LISTEN: "{{ dqlite_machine.address if dqlite_address is match('[0-9.]+$|.*:') else '0.0.0.0:%s' | format(dqlite_port) }}"
    dqlite_variables: "{{ dqlite_role_settings | combine(dqlite_node_settings) }}"
  register: dqlite_node_file

- name: Run the node
  ansible.builtin.import_tasks: unit.yml
  vars:
    dqlite_unit: dqlite.service
    dqlite_unit_files: [/etc/default/dqlite]
    dqlite_unit_results: ["{{ dqlite_node_file }}"]
