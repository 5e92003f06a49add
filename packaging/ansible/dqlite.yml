---
# Sets up and maintains the cluster that the inventory's group "dqlite" describes. See inventory.example.yml.
#
# The steps are plays, because only a play can work on one machine at a time. Any failure ends the whole run.
# No step depends on a handler or on an earlier run's memory, so an interrupted run can be repeated.
# Each play names its strategy, because another one from ansible.cfg would let machines overtake each other.

- name: Check the command
  hosts: localhost
  strategy: linear
  gather_facts: false
  tags: [always]
  tasks:
    # Ansible would skip all plays, and report success.
    - name: Refuse an inventory without machines
      ansible.builtin.fail:
        msg: The inventory has no group "dqlite" with machines. Check the path after -i, and the warnings above.
      when: groups.dqlite | default([]) | length == 0

- name: Look at all machines
  hosts: dqlite
  strategy: linear
  gather_facts: false
  become: true
  any_errors_fatal: true
  vars:
    ansible_pipelining: true
  tasks:
    - name: Check the inventory and the machines
      ansible.builtin.import_role:
        name: dqlite
        tasks_from: survey

- name: Create the secrets, and start the nodes that are not running
  hosts: dqlite_reachable
  strategy: linear
  gather_facts: false
  become: true
  any_errors_fatal: true
  vars:
    ansible_pipelining: true
  tasks:
    - name: Give the cluster the members of the inventory
      ansible.builtin.import_role:
        name: dqlite
        tasks_from: members

- name: Update one running node
  hosts: dqlite_reachable
  serial: 1
  # group_by has filled the group in the order in which the machines answered, which differs between runs.
  order: sorted
  strategy: linear
  gather_facts: false
  become: true
  any_errors_fatal: true
  vars:
    ansible_pipelining: true
  tasks:
    - name: Update the node, and wait until the cluster is healthy
      ansible.builtin.include_role:
        name: dqlite
        tasks_from: update
      when: dqlite_machine.is_node and dqlite_machine.runs_node and not dqlite_machine.is_removed

- name: Run the backup and the applications
  hosts: dqlite_reachable
  strategy: linear
  gather_facts: false
  become: true
  any_errors_fatal: true
  vars:
    ansible_pipelining: true
  tasks:
    - name: Set up the clients, and check the result
      ansible.builtin.import_role:
        name: dqlite
        tasks_from: clients
