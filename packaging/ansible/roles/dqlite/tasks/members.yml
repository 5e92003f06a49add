---
# Starts the nodes that do not run, which cannot harm the quorum. Then creates the cluster if the operator has
# asked for that, and removes the nodes that are marked.

- name: Work on the operator's machine
  ansible.builtin.import_tasks: operator.yml
  delegate_to: localhost
  run_once: true
  become: false
  vars:
    ansible_become: false

# Rights need no restart, and the cluster has a problem for as long as they differ between nodes.
- name: Give the running nodes the clients' rights
  ansible.builtin.copy:
    src: "{{ dqlite_secrets_path }}/cluster.rights"
    dest: /etc/dqlite/cluster.rights
    owner: root
    group: dqlite
    mode: "0640"
    backup: true
  when: dqlite_machine.is_node and dqlite_machine.runs_node and 'cluster.rights' not in dqlite_pending_secrets

- name: Set up the nodes that do not run
  ansible.builtin.include_tasks: node.yml
  when: dqlite_machine.is_node and not dqlite_machine.runs_node and not dqlite_machine.is_removed

- name: Create the cluster
  ansible.builtin.command:
    argv: [dqlite, init, "--timeout={{ dqlite_wait_seconds }}s"]
    # Without this, --check would not show the step.
    removes: /
  environment: "{{ dqlite_operator }}"
  when: dqlite_new_cluster | bool
  changed_when: not dqlite_cluster_exists
  delegate_to: localhost
  run_once: true
  become: false
  vars:
    ansible_become: false

- name: Check the cluster
  ansible.builtin.import_tasks: status.yml
  vars:
    dqlite_status_settings:
      DQLITE_LEAVING: "{{ dqlite_leaving | join(',') }}"

- name: Remove the nodes that the inventory marks
  ansible.builtin.command:
    argv: [dqlite, remove, "{{ item }}"]
    # Without this, --check would not show the step.
    removes: "{{ dqlite_secrets_path }}"
  environment: "{{ dqlite_operator }}"
  loop: "{{ dqlite_status.servers | default([]) | map(attribute='address') | intersect(dqlite_leaving) }}"
  delegate_to: localhost
  run_once: true
  become: false
  vars:
    ansible_become: false

- name: Stop the removed nodes
  ansible.builtin.systemd:
    name: "{{ item }}"
    state: stopped
    enabled: false
  loop: [dqlite.service, dqlite-status.timer]
  when: dqlite_machine.is_node and dqlite_machine.is_removed and dqlite_machine.packages != ''

- name: Check the cluster without them
  ansible.builtin.include_tasks: status.yml
  when: dqlite_leaving | length > 0
